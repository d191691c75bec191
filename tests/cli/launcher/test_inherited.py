"""Warnings about the environment that a job inherits from the shell."""

import os
from pathlib import Path

import pytest

from zrun.cli.launcher import inherited
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.spec.job import JobSpec, spec_to_dict


def told(capsys: pytest.CaptureFixture[str], **spec: object) -> str:
    inherited.print_warnings(spec_to_dict(JobSpec(name="a", run=["x.py"], **spec)))  # type: ignore[arg-type]
    return capsys.readouterr().err


@pytest.fixture(autouse=True)
def _many_cpus(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (*env.TORCHRUN, *env.WORLD_SIZES):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)))
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)


def test_a_clean_environment_gives_no_warning(capsys: pytest.CaptureFixture[str]) -> None:
    assert told(capsys, nproc_per_node=2) == ""


@pytest.mark.parametrize(
    ("size", "nodes", "nproc", "expected"),
    [
        ("2", (1, 1), 2, ""),
        ("8", (1, 1), 2, "the job has 2 ranks"),
        ("8", (2, 4), 2, ""),
        ("9", (2, 4), 2, "the job has 4 to 8 ranks"),
        ("8", (1, 1), 1, "the job has 1 rank"),
        ("8", (1, 1), "auto", ""),
        ("many", (1, 1), 2, ""),
    ],
)
def test_a_size_that_disagrees_with_the_job_is_a_warning(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    size: str,
    nodes: tuple[int, int],
    nproc: int | str,
    expected: str,
) -> None:
    monkeypatch.setenv("SLURM_NTASKS", size)
    text = told(capsys, nodes_min=nodes[0], nodes_max=nodes[1], nproc_per_node=nproc)
    assert "ignoring launcher variables (use the job file instead): SLURM_NTASKS" in text
    assert ("warning" in text) == bool(expected)
    assert expected in text


def test_a_variable_that_counts_on_a_shell_is_a_warning(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/bin")
    monkeypatch.delenv("NOBODYS", raising=False)
    assert told(capsys, env={"FORM": "$NOBODYS", "MONEY": "5$", "BACKUP": "a~"}) == ""
    text = told(capsys, env={"PATH": "/opt/bin:$PATH", "DATA": "~/data"})
    assert "$PATH in env.PATH is not expanded; pass `-e PATH=...`" in text
    assert "$NOBODYS in env.LOG is not" in told(capsys, env={"LOG": "${NOBODYS}/log"})
    assert "~ in env.DATA is not expanded" in text


def test_a_cpu_mask_narrower_than_the_ranks_is_a_warning(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert told(capsys, nproc_per_node=8) == ""
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1, 2, 3})
    assert "this shell may use 4 of 64 CPUs" in told(capsys, nproc_per_node=8)
    monkeypatch.setattr(os, "cpu_count", lambda: 4)
    assert told(capsys, nproc_per_node=8) == "", "the whole machine is no mask"


def test_a_value_that_is_no_utf_8_is_inherited_instead_of_written_into_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("B", "old")
    spec = inherited.inherit_non_utf8(JobSpec(name="a", run=["x.py"], env={"A": "é", "B": os.fsdecode(b"\xff")}))
    assert spec.env == {"A": "é"}
    assert os.environb[b"B"] == b"\xff"
    with pytest.raises(UsageError, match=r"run: .* is not valid UTF-8"):
        inherited.inherit_non_utf8(JobSpec(name="a", run=["x.py", os.fsdecode(b"a\xff")]))


def test_root_is_warned_once_and_never_in_a_container(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    for mark in (".dockerenv", "run/.containerenv"):
        system = tmp_path / mark.replace("/", "-")
        (system / mark).parent.mkdir(parents=True)
        (system / mark).touch()
        assert list(inherited.check_root({}, system)) == []
    bare = tmp_path / "bare"
    (bare / "proc" / "1").mkdir(parents=True)
    (bare / "proc" / "1" / "cgroup").write_text("0::/kubepods/besteffort/pod1\n")
    assert list(inherited.check_root({}, bare)) == []
    (bare / "proc" / "1" / "cgroup").write_text("0::/init.scope\n")
    assert list(inherited.check_root({"KUBERNETES_SERVICE_HOST": "10.0.0.1"}, bare)) == []
    (expected,) = inherited.check_root({}, bare)
    assert "you are root" in expected
    assert list(inherited.check_root({}, bare)) == []
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another"))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert list(inherited.check_root({}, bare)) == []


def test_inside_a_slurm_job_its_own_variables_are_not_listed(capsys, monkeypatch):
    for name in ("SLURM_JOB_ID", "SLURM_GTIDS", "SLURM_PROCID", "MASTER_PORT"):
        monkeypatch.setenv(name, "1")
    assert told(capsys, nproc_per_node=2).endswith("(use the job file instead): MASTER_PORT\n")


def test_one_task_per_node_does_not_disagree_with_the_job(capsys, monkeypatch):
    for name in ("SLURM_JOB_ID", "SLURM_JOB_NUM_NODES", "SLURM_NTASKS"):
        monkeypatch.setenv(name, "2")
    assert told(capsys, nodes_min=2, nodes_max=2, nproc_per_node=8) == ""
