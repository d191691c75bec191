"""A storage thread holds up neither Python's exit nor the handler of a signal."""

import signal
import subprocess
import sys

import pytest

from zrun.core.host.storage_thread import StorageThread

PROGRAM = """
from zrun.core.host.storage_thread import StorageStalledError, StorageThread

class Logger:
    storage = {storage}

    def __del__(self):
        try:
            (self.storage or StorageThread()).post(int)
        except StorageStalledError:
            print("refused")

logger = Logger()
"""


@pytest.mark.parametrize("storage", ["StorageThread()", "None"], ids=["started before", "started then"])
def test_a_finalizer_does_not_wait_for_a_thread_that_cannot_run(storage):
    program = PROGRAM.format(storage=storage)
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "refused\n"


def test_signals_are_left_to_the_other_threads():
    def read_mask():
        return signal.pthread_sigmask(signal.SIG_BLOCK, ())

    before = read_mask()
    storage = StorageThread()
    assert {signal.SIGTERM, signal.SIGINT, signal.SIGUSR1} <= storage.call(read_mask)
    assert read_mask() == before
    storage.close()
