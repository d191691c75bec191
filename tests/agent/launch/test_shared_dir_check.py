"""The check that all nodes share checkpoint.dir."""

import asyncio
from pathlib import Path

import msgspec
import pytest
from tests.support.s3_server import BUCKET, S3Server

from zrun.agent.launch import shared_dir_check
from zrun.agent.launch.torchrun import AttemptPaths
from zrun.core import env
from zrun.core.run_dir import RunFolder
from zrun.formats.checkpoint.directory import CONTROL, claimed_resume_steps, scan
from zrun.spec.job import Checkpoint, JobSpec
from zrun.wire.order import LaunchPlan, Peer

FIRST = LaunchPlan(
    attempt=1,
    node_rank=0,
    nnodes=2,
    nproc=1,
    master_addr="10.0.0.1",
    master_port=0,
    peers=[Peer("a"), Peer("b")],
    key="k",
)
OTHER = msgspec.structs.replace(FIRST, node_rank=1)


def look(directory: Path, plan: LaunchPlan, job: str = "toy-1") -> str:
    return asyncio.run(shared_dir_check.check_directory(directory, job, plan))


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_dir_check, "MARKER_TIMEOUT_S", 0.0)


def test_nodes_that_share_the_folder_see_the_first_nodes_marker(tmp_path: Path) -> None:
    assert look(tmp_path / "checkpoints", FIRST) == ""
    assert look(tmp_path / "checkpoints", OTHER) == ""
    assert (scan(tmp_path / "checkpoints"), claimed_resume_steps(tmp_path / "checkpoints")) == ([], {})


def test_an_unshared_folder_is_reported_with_the_first_nodes_name(tmp_path: Path) -> None:
    look(tmp_path / "a", FIRST)
    assert look(tmp_path / "b", OTHER) == (
        f"checkpoint.dir {tmp_path / 'b'} is not shared with node a, so checkpoints would be "
        "incomplete; set checkpoint.dir to a directory that all nodes share"
    )
    assert not (tmp_path / "b").exists(), "who looks makes nothing"


@pytest.mark.parametrize(
    ("job", "change"), [("toy-2", {}), ("toy-1", {"attempt": 2}), ("toy-1", {"key": "another coordinator's"})]
)
def test_a_marker_of_another_attempt_or_job_is_ignored(tmp_path: Path, job: str, change: dict[str, object]) -> None:
    look(tmp_path, FIRST)
    assert look(tmp_path, msgspec.structs.replace(OTHER, **change), job) != ""


def test_a_late_marker_is_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_dir_check, "MARKER_TIMEOUT_S", 60.0)

    async def both() -> list[str]:
        other = asyncio.create_task(shared_dir_check.check_directory(tmp_path, "toy-1", OTHER))
        await asyncio.sleep(0)
        first = await shared_dir_check.check_directory(tmp_path, "toy-1", FIRST)
        return [first, await other]

    assert asyncio.run(both()) == ["", ""]


def test_markers_of_earlier_attempts_are_removed(tmp_path: Path) -> None:
    look(tmp_path, FIRST)
    look(tmp_path, msgspec.structs.replace(FIRST, attempt=2))
    assert len(list((tmp_path / CONTROL).iterdir())) == 1


def test_a_folder_that_cannot_be_written_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    assert (
        look(tmp_path / "file" / "x", FIRST)
        == f"checkpoint.dir {tmp_path / 'file' / 'x'} cannot be written: Not a directory"
    )


def of_job(url: str, plan: LaunchPlan, run: Path, variables: dict[str, str]) -> str:
    spec = JobSpec(name="toy", run=["train.py"], workdir=str(run), checkpoint=Checkpoint(dir=url))
    where = AttemptPaths(RunFolder(run), "toy-1", "a", 1, "boot")
    return asyncio.run(shared_dir_check.check_job(spec, where, plan, {**env.snapshot(), **variables}))


@pytest.mark.long
def test_an_object_store_is_asked_with_the_ranks_own_variables(s3: S3Server, tmp_path: Path) -> None:
    url = f"s3://{BUCKET}/toy"
    assert of_job(url, OTHER, tmp_path, {}).startswith(f"checkpoint.dir {url} is not shared with node a")
    assert of_job(url, FIRST, tmp_path, {}) == ""
    assert of_job(url, OTHER, tmp_path, {}) == ""
    assert of_job("s3://not-there/x", FIRST, tmp_path, {}).startswith(
        "checkpoint.dir s3://not-there/x: there is no bucket s3://not-there (create it"
    )
    s3.ask_for_credentials()
    output = of_job(url, FIRST, tmp_path, {"AWS_ACCESS_KEY_ID": "typo"})
    assert "s3://runs rejected the credentials" in output
    assert "AWS_SECRET_ACCESS_KEY" in output
