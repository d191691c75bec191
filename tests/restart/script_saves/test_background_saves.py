"""A save that another thread writes has a step, and is reported once it is complete."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch.distributed.checkpoint as dcp
from tests.support.restart.attempts import announced
from tests.support.restart.verification import start
from tests.worker.hooked import install

__all__ = ["install", "start"]
pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


def in_thread(function, *args):
    with ThreadPoolExecutor() as pool:
        pool.submit(function, *args).result()


def poll(attempt):
    for poller in attempt.rank.pollers:
        poller(True)


class LateWriter(dcp.FileSystemWriter):
    def __init__(self, path, *, fails=False):
        super().__init__(path)
        self.may_begin = threading.Event()
        self.fails = fails

    def prepare_local_plan(self, plan):
        assert self.may_begin.wait(60)
        return super().prepare_local_plan(plan)

    def finish(self, metadata, results):
        if self.fails:
            raise OSError("no room")
        super().finish(metadata, results)


def save_late(attempt, writer):
    """The first file is written three steps after the call."""
    future = dcp.async_save(attempt.model.state_dict(), storage_writer=writer)
    done = threading.Event()
    future.add_done_callback(lambda _: done.set())
    assert announced(attempt.train(3)) == []
    writer.may_begin.set()
    assert done.wait(60)


def test_an_async_save_has_the_step_and_the_weights_of_its_call(start, install):
    first = start(1).train(3)
    install(first.rank, "dcp-files")
    save_late(first, LateWriter("step-3"))
    assert announced(first.train()) == [3]

    second = start(2)
    dcp.load(second.model.state_dict(), checkpoint_id="step-3")
    assert second.train().outcome == ([3], [True], [])


def test_an_async_save_that_fails_is_not_reported_and_is_moved_aside(start, install):
    first = start(1).train(3)
    install(first.rank, "dcp-files")
    save_late(first, LateWriter("step-3", fails=True))
    assert announced(first.train(3)) == []
    start(2)
    assert not Path("step-3").exists()


def test_a_threads_save_is_reported_once_it_has_its_name(start):
    first = start(1).train(3)
    in_thread(first.save, "last.pt.tmp")
    poll(first.train(4))
    assert announced(first) == []

    in_thread(Path("last.pt.tmp").rename, "last.pt")
    poll(first)
    poll(first.train(2))
    assert announced(first) == [3]
    assert start(2).load().train().outcome == ([3], [], [])


def test_the_count_continues_from_the_newest_save_that_was_read(start):
    first = start(1)
    in_thread(first.train(2).save, "best.pt")
    in_thread(first.train(3).save)
    assert start(2).load("best.pt").load().train().outcome[0] == [5]
