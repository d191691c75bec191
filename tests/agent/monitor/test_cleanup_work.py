"""Which work of a real process counts as a save."""

import os
import subprocess
import sys

import pytest
from tests.e2e.conftest import until

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor.cleanup_work import CleanupWork
from zrun.agent.monitor.sampler import Sampler
from zrun.core.host import procfs

WORK = {
    "nothing": ("pass", False),
    "a write": ("open('state', 'wb', buffering=0).write(bytes(4096))", True),
    "a child's write": ("os.system('head -c 4096 /dev/zero > state')", True),
    "a line in a log": ("open('log', 'ab', buffering=0).write(bytes(80))", False),
    "much output": ("os.write(1, bytes(100_000))", False),
    "a blocked open": ("open('fifo', 'wb')", True),
    "a blocked write": ("os.write(os.open('fifo', os.O_RDWR), bytes(1 << 20))", True),
    "a wait for input": ("open('fifo', 'rb')", False),
    "a full pipe": ("os.write(os.pipe()[1], bytes(1 << 20))", False),
}


@pytest.mark.parametrize("name", WORK)
def test_a_save_writes_or_is_blocked_in_a_file_system(tmp_path, name):
    code, is_save = WORK[name]
    os.mkfifo(tmp_path / "fifo")
    script = f"import os\nos.mkdir('ready')\ninput()\nos.mkdir('begun')\n{code}\ninput()"
    sampler = Sampler()
    sampler.output_files[0] = [tmp_path / "out"]
    with (tmp_path / "out").open("wb") as out:
        process = subprocess.Popen([sys.executable, "-c", script], cwd=tmp_path, stdin=subprocess.PIPE, stdout=out)

    def sleeps_after(mark):
        return (
            (tmp_path / mark).exists()
            and procfs.read_stat(process.pid).state == "S"
            and not procfs.children(process.pid)
        )

    work = CleanupWork()
    workers = [WorkerRecord(0, process.pid)]
    with process:
        try:
            until("the start", lambda: sleeps_after("ready"))
            work.measure(workers, sampler, 1.0)
            os.write(process.stdin.fileno(), b"\n")
            until("the work", lambda: sleeps_after("begun"))
            writing = work.measure(workers, sampler, 2.0).writing | work.measure(workers, sampler, 3.0).writing
        finally:
            process.kill()
    assert writing == ({process.pid} if is_save else set())
