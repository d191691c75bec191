"""A job on two nodes is preempted, and nothing says how much time it has."""

from pathlib import Path

import pytest

from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.drafts import is_written_snapshot
from zrun.formats.checkpoint.verify import verify

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.system("root", "ip", "nsenter"), pytest.mark.timeout(600)]
SCRIPT = Path(__file__).with_name("held_step.py")


def test_the_snapshot_reaches_the_disk_first_and_the_ranks_still_save(make_hosts):
    hosts = make_hosts("a", "b")
    hosts.all_here()
    job = hosts.job(str(SCRIPT), every=100_000, memory="1 steps", extra="watchdog: {step: 10m}\n")
    job.start()
    job.wait_for_step(3)
    hosts.tell("preempt")

    def checkpoints():
        return [one for one in scan(job.run_dir / "checkpoints") if one.step and one.state == "complete"]

    (early,) = job.until("the snapshot on disk", checkpoints, 120)
    assert is_written_snapshot(early.manifest)
    assert verify(early.path).problems == []

    (hosts.folder / "continue").touch()
    job.finish()
    final = checkpoints()[0]
    assert final.step > early.step
    assert f"all ranks stopped after step {final.step} and saved it" in job.verdict["reason"], job.story()
