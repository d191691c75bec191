"""The meter against real processes, with the kernel's exact accounting as the reference."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from zrun.agent.decisions.growth.samples import Holder
from zrun.agent.host.usage import LiveRank, UsageMeter, ZrunMemory
from zrun.core.diagnosis.growth import Resource, Role
from zrun.core.host.procfs import children

MIB = 1 << 20
RANK = """
import mmap, os, resource, sys
from zrun.core.host.syscalls import anonymous_file
from zrun.core.ipc.snapshots import file_name
MIB = 1 << 20
data = bytearray(b"x") * (300 * MIB)
requests, asks = os.pipe()
if not os.fork():
    os.close(asks)
    open("/proc/self/comm", "w").write("pt_data_worker")
    while request := os.read(requests, 4096):
        exec(request)
        print(flush=True)
    os._exit(0)
for line in sys.stdin:
    if line.startswith("worker: "):
        os.write(asks, line.removeprefix("worker: ").encode())
    else:
        exec(line)
        print(flush=True)
os.close(asks)
os.wait()
"""


class Rank:
    """A process of 300 MiB with one forked worker. Both run what they are told."""

    def __init__(self, process):
        self.process = process
        self.meter = UsageMeter()
        self.run("worker: pass")

    def run(self, code):
        print(code, file=self.process.stdin, flush=True)
        assert self.process.stdout.readline() == "\n"

    def measure(self, staged=0, zruns=ZrunMemory()):  # noqa: B008 - immutable
        sample, usage = self.meter.measure([LiveRank(3, self.process.pid, staged)], zruns, 1, 0.0)
        self.readings = {(reading.resource, reading.holder): reading for reading in sample.readings}
        return usage.ranks[0]

    def exact_bytes(self):
        pids = [self.process.pid, *children(self.process.pid)]
        rows = [line.split() for pid in pids for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()]
        return sum(int(row[1]) << 10 for row in rows if row[0] == "Pss_Anon:")


@pytest.fixture
def rank():
    with subprocess.Popen(
        [sys.executable, "-c", RANK], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as one:
        yield Rank(one)


def test_a_forked_worker_counts_only_with_the_pages_that_it_has_written(rank):
    before = rank.measure()
    assert before.host_bytes == pytest.approx(rank.exact_bytes(), abs=15 * MIB)
    rank.run("worker: for at in range(0, 120 * MIB, 4096): data[at] = 0")
    after = rank.measure()
    assert after.host_bytes == pytest.approx(rank.exact_bytes(), abs=15 * MIB)
    assert after.workers_bytes - before.workers_bytes == pytest.approx(120 * MIB, abs=15 * MIB)
    assert rank.readings[Resource.HOST_MEMORY, None].shares[Holder(3, Role.LOADER)] == after.workers_bytes


def test_snapshots_and_staging_buffers_do_not_count_but_other_shared_memory_does(rank):
    before = rank.measure().host_bytes
    mapped = (
        "file = anonymous_file({}); os.truncate(file, 64 * MIB); {} = mmap.mmap(file, 0); {}.write(data[:64 * MIB])"
    )
    rank.run(mapped.format("file_name(3, 'slot-a')", "slot", "slot"))
    rank.run("staged = b'x' * (32 * MIB)")
    assert rank.measure(staged=32 * MIB).host_bytes == pytest.approx(before, abs=8 * MIB)
    rank.run(mapped.format("'own'", "own", "own"))
    assert rank.measure(staged=32 * MIB).host_bytes == pytest.approx(before + 64 * MIB, abs=8 * MIB)


def test_each_process_is_measured_against_its_own_limits(rank):
    rank.run("files = [open('/dev/null') for _ in range(200)]")
    rank.run(
        "worker: resource.setrlimit(resource.RLIMIT_NOFILE, (50, 50)); resource.setrlimit(resource.RLIMIT_AS, (1 << 40, -1))"
    )
    usage = rank.measure()
    worker = psutil.Process(children(rank.process.pid)[0])
    assert (usage.open_files, usage.open_files_limit) == (worker.num_fds(), 50)
    assert rank.readings[Resource.OPEN_FILES, Holder(3)].used == psutil.Process(rank.process.pid).num_fds()
    assert rank.readings[Resource.ADDRESS_SPACE, Holder(3, Role.LOADER)].room == (1 << 40) - worker.memory_info().vms


def test_a_slurm_allocation_is_a_limit_even_without_a_cgroup(rank, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "500")
    rank.meter = UsageMeter()
    used = rank.measure().host_bytes
    reading = rank.readings[Resource.HOST_MEMORY, None]
    assert (reading.limit, reading.limit_name, reading.room) == (500 * MIB, "Slurm's --mem", 500 * MIB - used)


def test_a_rank_that_is_gone_gives_no_readings(rank):
    rank.process.stdin.close()
    rank.process.wait()
    sample, usage = rank.meter.measure([LiveRank(3, rank.process.pid)], ZrunMemory(), 1, 0.0)
    assert (sample.readings, usage.ranks) == ([], ())
