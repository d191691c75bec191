"""Available memory follows the tightest machine or cgroup limit."""

import math
import os
from pathlib import Path

import pytest

from zrun.core.host.memory import cpu_quota, free_memory, private_memory, read_memory, slurm_allocation


@pytest.fixture
def proc(tmp_path: Path) -> Path:
    made = tmp_path / "proc"
    (made / "self").mkdir(parents=True)
    (made / "meminfo").write_text("MemTotal: 9000 kB\nMemAvailable:    4000 kB\n")
    return made


def put(folder: Path, **values: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, value in values.items():
        (folder / name.replace("__", ".")).write_text(value + "\n")


def test_without_cgroups_the_machines_memory_is_used(proc: Path, tmp_path: Path) -> None:
    assert free_memory(proc, tmp_path / "none") == 4000 << 10


def test_an_ancestor_cgroups_limit_applies(proc: Path, tmp_path: Path) -> None:
    (proc / "self" / "cgroup").write_text("0::/pod/job\n")
    groups = tmp_path / "groups"
    put(groups / "pod" / "job", memory__max="max", memory__current="100")
    put(groups / "pod", memory__max="3000", memory__current="1000")
    assert free_memory(proc, groups) == 2000
    put(groups / "pod" / "job", memory__max="500")
    assert free_memory(proc, groups) == 400


def test_cgroup_v1_limits_apply(proc: Path, tmp_path: Path) -> None:
    (proc / "self" / "cgroup").write_text("9:name=systemd:/\n4:cpu,memory:/box\n")
    put(tmp_path / "groups" / "memory", memory__limit_in_bytes="9223372036854771712", memory__usage_in_bytes="7")
    put(tmp_path / "groups" / "memory" / "box", memory__limit_in_bytes="900", memory__usage_in_bytes="1000")
    assert free_memory(proc, tmp_path / "groups") == 0


def test_the_memory_of_gpus_that_are_numa_nodes_is_no_room(proc, tmp_path, monkeypatch):
    nodes = tmp_path / "nodes"
    monkeypatch.setattr("zrun.core.host.memory._NUMA_NODES", nodes)
    put(nodes, has_cpu="0", has_memory="0-1")
    sizes = {"MemTotal": 4500, "MemFree": 1000, "Active(file)": 200, "Inactive(file)": 30, "SReclaimable": 4}
    for number, cpus in enumerate(("0-71", "")):
        meminfo = "\n".join(f"Node {number} {name}:   {size} kB" for name, size in sizes.items())
        put(nodes / f"node{number}", cpulist=cpus, meminfo=meminfo)
    assert read_memory(proc, tmp_path) == (4000 << 10, 9000 << 10)

    put(proc / "driver" / "nvidia")
    assert read_memory(proc, tmp_path) == (1234 << 10, 4500 << 10)


def test_an_unreadable_limit_is_ignored(tmp_path: Path) -> None:
    assert free_memory(tmp_path, tmp_path) == 1 << 62
    (tmp_path / "meminfo").write_text("MemAvailable:\n")
    assert free_memory(tmp_path, tmp_path) == 1 << 62


def test_the_limit_is_that_of_the_cgroup_with_the_least_left_and_cached_files_are_free(proc, tmp_path):
    (proc / "self" / "cgroup").write_text("0::/pod/job\n")
    put(tmp_path / "pod", memory__max="9000", memory__current="1000")
    put(tmp_path / "pod/job", memory__max="3000", memory__current="2900", memory__stat="active_file 5\ninactive_file 2")
    assert read_memory(proc, tmp_path) == (107, 3000)


def test_the_private_memory_of_an_exiting_process_is_unknown(tmp_path):
    put(tmp_path / "1", status="VmRSS:\t900 kB\nRssAnon:\t300 kB\nRssShmem:\t600 kB")
    put(tmp_path / "2", status="State:\tZ (zombie)")
    assert [private_memory(pid, tmp_path) for pid in (1, 2, 3)] == [300 << 10, None, None]


def test_inactive_page_cache_counts_as_free(proc, tmp_path):
    (proc / "self" / "cgroup").write_text("0::/job\n")
    put(tmp_path / "job", memory__max="3000", memory__current="2900", memory__stat="shmem 400\ninactive_file 2000")
    assert free_memory(proc, tmp_path) == 2100


@pytest.mark.parametrize(
    ("variables", "mebibytes"),
    [
        ("JOB_ID=1 MEM_PER_NODE=1200 CPUS_ON_NODE=4", 1200),
        ("JOB_ID=1 MEM_PER_CPU=500 CPUS_ON_NODE=4", 2000),
        ("JOB_ID=1 MEM_PER_GPU=800 GPUS_ON_NODE=2 CPUS_ON_NODE=4", 1600),
        ("JOB_ID=1 MEM_PER_NODE=0", 0),
        ("JOB_ID=1 MEM_PER_NODE=lots", 0),
        ("MEM_PER_NODE=1200", 0),
    ],
)
def test_slurm_allocates_memory_per_node_cpu_or_gpu(monkeypatch, variables, mebibytes):
    monkeypatch.setattr(os, "environ", dict(f"SLURM_{one}".split("=") for one in variables.split()))
    assert slurm_allocation() == mebibytes << 20


def test_the_cpu_quota_is_the_smallest_of_any_cgroup(proc, tmp_path):
    (proc / "self" / "cgroup").write_text("2:cpu,cpuacct:/box\n0::/pod/job\n")
    put(tmp_path / "pod/job", cpu__max="max 100000")
    put(tmp_path / "cpu/box", cpu__cfs_quota_us="-1", cpu__cfs_period_us="100000")
    assert cpu_quota(proc, tmp_path) == math.inf
    put(tmp_path / "pod", cpu__max="250000 100000")
    assert cpu_quota(proc, tmp_path) == 2.5
    put(tmp_path / "cpu/box", cpu__cfs_quota_us="50000")
    assert cpu_quota(proc, tmp_path) == 0.5
