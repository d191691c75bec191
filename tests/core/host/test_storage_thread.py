"""A storage thread at Python's exit."""

import subprocess
import sys

import pytest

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
