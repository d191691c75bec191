"""Backend selection and requeue handling for Slurm and ssh launches."""

from collections.abc import Callable
from typing import Any

import pytest

from zrun.cli.launcher import allocation
from zrun.core.errors import Exit, UsageError
from zrun.core.run_dir import RunFolder
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.backend import Backend, command, read, write
from zrun.spec.job import JobSpec, Placement


def preempted(first: int | None, last: int | None) -> dict[str, Any]:
    return {"first_step": first, "last_step": last, "outcome": "preempted"}


@pytest.mark.parametrize(
    ("attempts", "code"),
    [
        ([preempted(1, 40), preempted(41, 55)], Exit.PREEMPTED),
        ([preempted(1, 40), preempted(None, None)], Exit.PREEMPTED),
        ([preempted(1, 40), preempted(None, None), preempted(None, None)], Exit.TIMED_OUT),
        ([preempted(None, None), preempted(1, 3), preempted(None, None)], Exit.PREEMPTED),
        ([preempted(0, None), preempted(0, None), preempted(0, None)], Exit.PREEMPTED),
    ],
)
def test_a_job_that_twice_got_no_further_is_not_queued_again(
    make_run: Callable[..., RunFolder], attempts: list[dict[str, Any]], code: Exit
) -> None:
    folder = make_run("gpt2-0000aa", state="PREEMPTED", attempts=attempts)
    assert allocation.code_for_slurm(Exit.PREEMPTED, folder) == code
    assert allocation.code_for_slurm(Exit.DONE, folder) == Exit.DONE


def test_the_supervisor_reads_what_the_launch_wrote(make_run: Callable[..., RunFolder]) -> None:
    folder = make_run("gpt2-0000aa")
    assert read(folder) == Backend()
    reach = Backend("10.0.0.1", command("srun --kill-on-bad-exit=0"), term_stops=True)
    write(folder, reach)
    assert read(folder) == reach
    assert reach.agents_command("/runs/x", lambda *words: ["zrun", *words]) == [
        "srun",
        "--kill-on-bad-exit=0",
        "zrun",
        "agent",
        "--embedded",
        "/runs/x",
        "--own-env",
        "--respawn",
    ]
    assert reach.coordinator_options() == ["--host", "10.0.0.1", "--plain-http", "--outlast-term"]


def test_a_run_of_slurm_is_resumed_in_an_allocation_only(
    make_run: Callable[..., RunFolder], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = make_run("gpt2-0000aa", state="STOPPED")
    assert allocation.restore_backend(folder) == Backend()
    write(folder, Backend("10.0.0.1", ("srun",), term_stops=True))
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    with pytest.raises(UsageError, match="inside an allocation") as refused:
        allocation.restore_backend(folder)
    assert "zrun launch --on slurm --resume=gpt2-0000aa" in refused.value.hint
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(slurm_job, "other_nodes", list)
    assert allocation.restore_backend(folder) == Backend("127.0.0.1", ("srun",), term_stops=True)


@pytest.mark.parametrize("on", ["slurm", "local"])
def test_only_on_a_node_of_slurm_does_a_job_with_one_node_listen_for_the_login_node(monkeypatch, on):
    spec = JobSpec(name="a", run=["x.py"])
    monkeypatch.setattr(slurm_job, "other_nodes", list)
    monkeypatch.setattr(allocation, "find_local_address", {"login": "10.0.0.5"}.get)
    monkeypatch.setenv("SLURM_SUBMIT_HOST", "login")
    monkeypatch.delenv("SLURMD_NODENAME", raising=False)
    assert allocation.select_backend(on, None, spec).host == "127.0.0.1"

    monkeypatch.setenv("SLURMD_NODENAME", "n1")
    assert allocation.select_backend(on, None, spec).host == "10.0.0.5"


def test_a_command_that_no_shell_would_read_is_refused() -> None:
    with pytest.raises(UsageError):
        command("srun 'oops")


def test_hosts_have_to_be_named() -> None:
    with pytest.raises(UsageError, match="--on ssh"):
        allocation.select_backend("ssh", None, JobSpec(name="a", run=["x.py"], placement=Placement()))


@pytest.mark.parametrize("on", ["slurm", "ssh"])
def test_labels_that_no_node_could_have_there_are_refused(on: str) -> None:
    placement = Placement(hosts=["a"], labels={"zone": "a"})
    with pytest.raises(UsageError, match="no labels"):
        allocation.select_backend(on, None, JobSpec(name="a", run=["x.py"], placement=placement))


@pytest.mark.parametrize("wanted", [Placement(hosts=["a", "a"]), Placement(hosts=["a", "b"], exclude=["b"])])
def test_a_job_that_wants_more_nodes_than_hosts_are_named_is_refused(wanted: Placement) -> None:
    """It would wait for ever."""
    with pytest.raises(UsageError, match="lists only 1 of the 2 nodes"):
        allocation.select_backend(
            "ssh", None, JobSpec(name="a", run=["x.py"], nodes_min=2, nodes_max=2, placement=wanted)
        )
