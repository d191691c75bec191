"""Following a queued job with a fake scontrol. Tests with real Slurm are in tests/clusters."""

from pathlib import Path

import pytest

from zrun.cli.launcher import slurm
from zrun.core.errors import UsageError, ZrunError
from zrun.render.target import RenderRequest
from zrun.spec.job import JobSpec

AWAY = ("slurm_load_jobs error: Unable to contact slurm controller (connect failure)", 1)
GONE = ("slurm_load_jobs error: Invalid job id specified", 1)


def scontrol(folder: Path, monkeypatch: pytest.MonkeyPatch, *answers: tuple[str, int]) -> None:
    """Says one after the other, and the last one for ever."""
    for number, (text, code) in enumerate(answers):
        (folder / f"{number}").write_text(f"echo '{text}' >&{2 if code else 1}; exit {code}\n")
    program = folder / "scontrol"
    last = len(answers) - 1
    program.write_text(
        f"#!/bin/sh\ncd {folder}\nn=$(cat said 2>/dev/null || echo 0)\n"
        f"[ $n -lt {last} ] && echo $((n + 1)) > said\n. ./$n\n"
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:/usr/bin:/bin")
    monkeypatch.setattr(slurm, "POLL_S", 0.0)


@pytest.mark.parametrize(
    "passing", [AWAY, ("JobId=7 JobState=SUSPENDED Reason=None", 0), ("JobId=7 JobState=SIGNALING", 0)]
)
def test_a_job_is_followed_while_it_is_suspended_or_slurm_does_not_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, passing: tuple[str, int]
) -> None:
    scontrol(
        tmp_path, monkeypatch, ("JobId=7 JobState=PENDING Reason=Priority", 0), passing, ("JobId=7 JobState=TIMEOUT", 0)
    )
    with pytest.raises(ZrunError, match="job 7 is TIMEOUT"):
        slurm.SlurmFollower("7", "gpt2", tmp_path / "runs", as_json=False).follow()


def test_a_job_that_slurm_has_forgotten_is_followed_no_more(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scontrol(tmp_path, monkeypatch, GONE)
    with pytest.raises(ZrunError, match="job 7 is gone"):
        slurm.SlurmFollower("7", "gpt2", tmp_path / "runs", as_json=False).follow()


def test_sbatchs_variables_count_as_its_options_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    asked = RenderRequest(JobSpec(name="gpt2", run=["train.py"]), tmp_path / "job.yaml", "zrun")
    program = tmp_path / "sbatch"
    program.write_text(f"#!/bin/sh\ncat > {tmp_path}/script; echo 7\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setenv("SBATCH_TIMELIMIT", "2:00:00")
    monkeypatch.setenv("SBATCH_MEM_PER_GPU", "64G")
    monkeypatch.setenv("SBATCH_GPUS", "8")
    assert slurm.submit(asked, tmp_path / "runs", detach=True, as_json=False) == 0
    assert "--mem=" not in (tmp_path / "script").read_text(), "sbatch takes one of the two"
    assert "requested" not in capsys.readouterr().err
    monkeypatch.setenv("SBATCH_TIMELIMIT", "15")
    with pytest.raises(UsageError, match="no time for training"):
        slurm.submit(asked, tmp_path / "runs", detach=True, as_json=False)
