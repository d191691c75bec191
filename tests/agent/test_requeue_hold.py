"""An agent ends its ranks only for a requeue that was announced to it."""

import asyncio
import errno
from unittest.mock import Mock

from zrun.agent.job.storage import JobStorage
from zrun.formats import requeue_hold
from zrun.wire.order import JobConfig


def test_an_earlier_allocations_announcement_does_not_count_even_after_an_error(tmp_path, monkeypatch):
    storage = JobStorage(JobConfig("toy-1234", str(tmp_path), {}, {}), "n2", print)

    def renew():
        storage.hold_requeue(now=0.0, interval_s=0.0)
        storage.thread.finish()
        return storage.is_requeue_announced

    try:
        requeue_hold.renew(storage.folder, "n2")
        requeue_hold.announce_requeue(storage.folder, "n2")
        with monkeypatch.context() as patch:
            patch.setattr(requeue_hold, "release", Mock(side_effect=OSError(errno.EIO, "failing")))
            assert not renew()
        assert not renew()

        assert requeue_hold.announce_requeue(storage.folder, "n2")
        assert renew()
    finally:
        asyncio.run(storage.close())
    assert not requeue_hold.announce_requeue(storage.folder, "n2")
