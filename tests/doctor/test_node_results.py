"""The result, severity and hint produced for each node diagnostic."""

import copy
from typing import Any

import pytest

from zrun.doctor.node import judge_node
from zrun.doctor.nodes import compare_nodes
from zrun.doctor.result import CheckResult, Severity

GPU = {
    "index": "0",
    "name": "H100",
    "driver": "570.1",
    "memory_mib": "81559",
    "ecc": "Enabled",
    "uncorrected": "0",
    "pending_retirement": "No",
}
WELL: dict[str, Any] = {
    "zrun": "0.1",
    "python": {
        "path": "python",
        "version": "3.11.7",
        "torch": "2.13.0",
        "cuda": "12.8",
        "nccl": "2.27",
        "gpus_seen": 1,
    },
    "ptrace": {"scope": 1, "works": True, "why": ""},
    "system": {"unavailable": {}, "exit_status": True},
    "shm": {"bytes": 64 << 30, "free_bytes": 60 << 30},
    "limits": {"open_files": [65536, 65536], "processes": [-1, -1], "locked_memory": [-1, -1]},
    "ports": {"tried": 60, "taken": [], "first": 20000, "last": 31999, "outgoing": [32768, 60999]},
    "disk": {
        "folder": "/runs",
        "free_bytes": 1 << 40,
        "write_bytes_s": 2e9,
        "fsync_s": 0.001,
        "kind": "ext4",
        "network": False,
        "locks": {"flock": True, "posix": True},
    },
    "gpus": {"found": [GPU]},
    "clock_ahead_s": 0.01,
}


def with_(subject: str, **changed: Any) -> dict[str, Any]:
    facts = copy.deepcopy(WELL)
    facts[subject] |= changed
    return facts


def bad(found: list[CheckResult]) -> list[CheckResult]:
    return [one for one in found if one.weight is not Severity.OK]


def test_a_healthy_node_has_a_full_report_and_no_problems() -> None:
    found = judge_node("a", WELL)
    assert bad(found) == []
    assert {one.subject for one in found} == {"python", "gpus", "shm", "limits", "ptrace", "ports", "disk", "system"}
    assert "torch 2.13.0 (CUDA 12.8, NCCL 2.27)" in found[0].text


@pytest.mark.parametrize(
    ("subject", "changed", "weight", "text", "way"),
    [
        ("python", {"cuda": None}, "problem", "is a CPU build", "CUDA build"),
        ("python", {"gpus_seen": 0}, "problem", "torch sees 0 of 1 GPUs", "driver"),
        ("python", {"cuda_error": "driver is too old"}, "problem", "start CUDA: driver is too old", "CUDA 12.8"),
        ("python", {"problem": "No module named 'torch'"}, "problem", "No module named", "import torch"),
        ("ptrace", {"scope": 3}, "note", "ptrace_scope is 3", "sysctl"),
        ("ptrace", {"works": False, "why": "Operation not permitted"}, "note", "not permitted", "SYS_PTRACE"),
        ("shm", {"bytes": 64 << 20, "free_bytes": 64 << 20}, "warning", "0.0625 GiB", "--shm-size"),
        ("shm", {"free_bytes": 1 << 30}, "warning", "nearly full", "ls -lS /dev/shm"),
        ("limits", {"open_files": [1024, 1 << 20]}, "warning", "only 1024 open files", "ulimit -n 65536"),
        ("limits", {"open_files": [1024, 1024]}, "warning", "only 1024 open files", "LimitNOFILE"),
        ("limits", {"locked_memory": [65536, 65536]}, "warning", "64 KiB of memory may be locked", "LimitMEMLOCK"),
        ("ports", {"taken": list(range(31))}, "warning", "31 of 60 ports", "ss -ltnp"),
        ("ports", {"outgoing": [1024, 65535]}, "note", "1024-65535", "ip_local_port_range"),
        ("disk", {"write_bytes_s": 2e7}, "warning", "20 MB/s", "--run-dir"),
        ("disk", {"locks": {"flock": False, "posix": True}}, "problem", "locks do not work (flock)", "local_lock"),
        ("disk", {"network": True, "kind": "nfs4"}, "note", "network file system", "zrun coordinator --dir"),
        ("disk", {"write_bytes_s": 1e6, "free_bytes": 1 << 20}, "warning", "0.000977 GiB free", "free disk space"),
        ("disk", {"problem": "Read-only file system"}, "problem", "Read-only", "--run-dir"),
        ("gpus", {"found": [GPU | {"uncorrected": "3"}]}, "problem", "3 uncorrected ECC errors", "out of service"),
        ("gpus", {"found": [GPU | {"pending_retirement": "Yes"}]}, "warning", "pending retirement", "reboot"),
        ("gpus", {"found": [GPU | {"ecc": "Disabled"}]}, "warning", "ECC is off", "-e 1"),
        ("gpus", {"found": [], "devices": ["nvidia0"]}, "warning", "no nvidia-smi", "install"),
    ],
)
def test_each_problem_has_a_severity_and_a_hint(
    subject: str, changed: dict[str, Any], weight: str, text: str, way: str
) -> None:
    (one,) = bad(judge_node("a", with_(subject, **changed)))
    assert (one.subject, one.weight, one.node) == (subject, weight, "a")
    assert text in one.text
    assert way in one.way_out


def test_an_unconfigured_disk_is_no_problem() -> None:
    (one,) = bad(judge_node("a", {**WELL, "disk": {}}))
    assert (one.weight, one.way_out) == (Severity.NOTE, "pass a job file or --run-dir")


def test_a_gpu_without_ecc_counters_is_no_problem() -> None:
    silent = GPU | {"ecc": "[N/A]", "uncorrected": "[N/A]", "pending_retirement": "[N/A]"}
    assert bad(judge_node("a", with_("gpus", found=[silent]))) == []


def test_versions_that_differ_are_reported_with_the_nodes_that_have_them() -> None:
    other = with_("python", torch="2.12.0")
    (one,) = bad(compare_nodes({"a": WELL, "b": WELL, "c": other}))
    assert (one.weight, one.text) == (Severity.PROBLEM, "torch differs: 2.13.0 on a, b; 2.12.0 on c")


def test_clock_skew_is_reported_with_its_node() -> None:
    (one,) = bad(compare_nodes({"a": WELL, "b": {**WELL, "clock_ahead_s": -42.0}}))
    assert (one.node, one.subject) == ("b", "clock")
    assert "42.0 s behind" in one.text
    assert bad(compare_nodes({"a": WELL, "b": WELL})) == []


def test_facts_unavailable_on_every_node_are_no_difference() -> None:
    broken = {**WELL, "python": {"problem": "x"}, "gpus": {"problem": "y"}}
    assert bad(compare_nodes({"a": broken, "b": broken})) == []


def test_an_untested_version_of_a_framework_is_a_note() -> None:
    facts = with_("python", libraries={"accelerate": "1.100.0", "transformers": "5.0.1", "unknown": "1.0"})
    (note,) = (result for result in judge_node("a", facts) if result not in judge_node("a", WELL))
    assert note.weight is Severity.NOTE
    assert note.text.startswith("accelerate 1.100.0 is outside the versions")


@pytest.mark.parametrize(
    ("selected", "seen", "problems"),
    [(2, 2, []), (2, 1, ["torch sees 1 of 2 GPUs"]), (0, 0, ["CUDA_VISIBLE_DEVICES selects none of the 8 GPU(s)"])],
)
def test_a_selection_of_some_gpus_is_no_problem(selected: int, seen: int, problems: list[str]) -> None:
    facts = with_("python", gpus_seen=seen) | {"gpus": {"found": [GPU] * 8, "selected": selected}}
    assert [one.text for one in bad(judge_node("a", facts))] == problems


def test_a_cuda_build_on_a_node_without_gpus_is_no_problem() -> None:
    facts = with_("python", gpus_seen=0, cuda_error="Found no NVIDIA driver") | {"gpus": {"found": []}}
    assert bad(judge_node("a", facts)) == []


def test_gpus_whose_health_cannot_be_read_are_a_warning() -> None:
    [found] = bad(judge_node("a", WELL | {"hardware": {"faults": [], "unchecked": "not checked"}}))
    assert (found.weight, found.text) == (Severity.WARNING, "not checked")
