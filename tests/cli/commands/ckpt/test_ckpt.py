"""`zrun ckpt` on local checkpoints, without a coordinator or torch."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file
from tests.core import written

from zrun.cli.main import main
from zrun.core.run_dir import RunFolder
from zrun.core.storage import read_lock
from zrun.formats.checkpoint import pruning
from zrun.formats.checkpoint.directory import CONTROL, scan
from zrun.formats.checkpoint.leftovers import list_leftovers
from zrun.formats.inputs import record
from zrun.state.housekeeping import move_later_aside

Captured = pytest.CaptureFixture[str]


@pytest.fixture
def run(make_run: Callable[..., RunFolder]) -> RunFolder:
    folder = make_run("gpt2-0000aa", state="FAILED", spec={"checkpoint": {"keep": {"last": 1, "every_steps": 20}}})
    for step in (10, 20, 30, 40):
        written.write(folder.checkpoints, step, job="gpt2-0000aa")
    return folder


def told(capsys: Captured, *arguments: str, code: int = 0) -> Any:
    assert main(["ckpt", *arguments, "--json"]) == code
    return json.loads(capsys.readouterr().out)


def steps(run: RunFolder) -> list[int]:
    return [found.step for found in scan(run.checkpoints)]


def test_ls_shows_each_checkpoints_state_and_why_it_is_retained(run: RunFolder, capsys: Captured) -> None:
    directory = run.checkpoints
    (directory / "step-000040" / "manifest.json").unlink()
    (directory / "step-000040" / "rank-0.safetensors").write_bytes(b"")
    (directory / "step-000030" / "rank-1.safetensors").write_bytes(b"")
    (directory / "step-000050.attempt-2.tmp").mkdir()
    (directory / CONTROL).mkdir()
    (directory / CONTROL / "claim-2").write_text('{"resumed_from": 10}')
    assert main(["ckpt", "pin", "10"]) == 0
    assert capsys.readouterr().out == f"pinned {directory / 'step-000010'}\n"
    with read_lock.lock_shared(directory / "step-000010"):
        rows = told(capsys, "ls")
    assert [(r["step"], r["state"], r["pinned"], r["being_read"]) for r in rows] == [
        (50, "partial", False, False),
        (40, "partial", False, False),
        (30, "corrupt", False, False),
        (20, "overtaken", False, False),
        (10, "complete", True, True),
    ]
    assert rows[0]["reason"].startswith("unfinished save of attempt 2, which may be writing it; last written 0.")
    assert rows[1]["reason"] == "no manifest; rank-0.safetensors is empty"
    assert rows[2]["reason"].startswith("rank-1.safetensors has 0 bytes, not ")
    assert main(["ckpt", "ls"]) == 0
    assert "pinned" in capsys.readouterr().out.splitlines()[-1]


def test_verify_marks_a_damaged_checkpoint_so_it_is_not_the_last_good_one(run: RunFolder, capsys: Captured) -> None:
    good = (run.checkpoints / "step-000040" / "rank-0.safetensors").read_bytes()
    written.flip(run.checkpoints, 40, "rank-0.safetensors")
    assert [row["state"] for row in told(capsys, "ls")] == ["complete"] * 4
    assert [row["ok"] for row in told(capsys, "verify", code=1)] == [False, True, True, True]
    assert [row["state"] for row in told(capsys, "ls")][:2] == ["corrupt", "complete"]
    kept = [row for row in told(capsys, "prune", "--last", "1")["rows"] if not row["deleted"]]
    assert [(row["step"], row["reason"]) for row in kept] == [
        (40, "corrupt, kept for inspection"),
        (30, "the last good one"),
    ]
    (run.checkpoints / "step-000040" / "rank-0.safetensors").write_bytes(good)
    assert told(capsys, "verify", "--step", "40")[0]["ok"]
    assert told(capsys, "ls")[0]["state"] == "complete"


def test_prune_applies_the_jobs_retention_and_says_why(run: RunFolder, capsys: Captured) -> None:
    dry = told(capsys, "prune", "--dry-run")
    assert steps(run) == [40, 30, 20, 10]
    done = told(capsys, "prune")
    assert steps(run) == [40, 20]
    assert [row["deleted"] for row in dry["rows"]] == [row["deleted"] for row in done["rows"]]
    assert {row["step"]: row["reason"] for row in done["rows"]} == {
        40: "the last good one",
        30: "not among the last 1, not a multiple of 20",
        20: "every 20 steps",
        10: "not among the last 1, not a multiple of 20",
    }
    assert main(["ckpt", "prune"]) == 0
    assert "0 B freed" in capsys.readouterr().err


def test_prune_leaves_pinned_and_read_ones_and_takes_leftovers_by_age(run: RunFolder, capsys: Captured) -> None:
    old, young = (run.checkpoints / f"step-00005{n}.attempt-1.tmp" for n in (1, 2))
    for path in (old, young):
        path.mkdir()
    os.utime(old, (time.time() - 7200,) * 2)
    assert main(["ckpt", "pin", "10", str(run.root)]) == 0
    capsys.readouterr()
    with read_lock.lock_shared(run.checkpoints / "step-000030"):
        rows = told(capsys, "prune", "gpt2", "--older-than", "1h")["rows"]
    assert steps(run) == [40, 30, 20, 10]
    assert {row["step"]: row["reason"] for row in rows if row["step"] in {10, 30}} == {10: "pinned", 30: "being read"}
    assert (old.exists(), young.exists()) == (False, True)
    assert main(["ckpt", "unpin", "10"]) == 0
    assert main(["ckpt", "unpin", "10"]) == 2
    assert main(["ckpt", "prune"]) == 0
    assert steps(run) == [40, 20]


def test_pin_has_json_output(run: RunFolder, capsys: Captured) -> None:
    path = run.checkpoints / "step-000010"
    assert told(capsys, "pin", "10") == {"step": 10, "path": str(path), "pinned": True}
    assert told(capsys, "unpin", "10") == {"step": 10, "directory": str(run.checkpoints), "pinned": False}


def test_pruning_a_folder_of_an_unknown_run_requires_a_count(tmp_path: Path, capsys: Captured) -> None:
    for step in (1, 2):
        written.write(tmp_path, step)
    assert main(["ckpt", "prune", str(tmp_path)]) == 2
    assert "--last" in capsys.readouterr().err
    told(capsys, "prune", str(tmp_path), "--last", "1")
    assert [found.step for found in scan(tmp_path)] == [2]


def test_an_incomplete_checkpoint_cannot_be_pinned(run: RunFolder, capsys: Captured) -> None:
    (run.checkpoints / "step-000040" / "manifest.json").unlink()
    assert main(["ckpt", "pin", "40"]) == 2
    assert main(["ckpt", "pin", "41"]) == 102
    assert "no checkpoint of step 41" in capsys.readouterr().err


def test_export_writes_what_the_library_reads(
    run: RunFolder, tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["ckpt", "export"]) == 0
    assert "toy-step-000040/model.safetensors" in capsys.readouterr().out
    assert set(load_file("toy-step-000040/model.safetensors")) == {"model/w", "model/b"}
    done = told(capsys, "export", str(run.checkpoints / "step-000020"), "--to", "new/two", "--consolidate", "--model")
    assert (done["step"], list(done["files"])) == (20, ["checkpoint.safetensors"])
    assert load_file("new/two/checkpoint.safetensors")["model/w"].shape == (6, 4)
    assert main(["ckpt", "export", "--to", "new/two"]) == 2
    assert main(["ckpt", "export", "--step", "21"]) == 102


def test_ckpt_imports_nothing_heavy(run: RunFolder, tmp_path: Path) -> None:
    program = (
        "import sys\nfrom zrun.cli.main import main\n"
        "code = [main(sys.argv[1:2] + a.split()) for a in sys.argv[2:]]\n"
        "heavy = {'torch', 'numpy', 'pydantic', 'ruamel', 'structlog', 'tenacity'} & set(sys.modules)\n"
        "sys.exit(str((code, heavy)) if any(code) or heavy else 0)"
    )
    at = str(run.checkpoints)
    ended = subprocess.run(
        [
            sys.executable,
            "-c",
            program,
            "ckpt",
            f"ls {at}",
            f"verify {at}",
            f"pin 10 {at}",
            f"prune --dry-run {at}",
            f"export {at} --to {tmp_path / 'out'}",
        ],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr


def test_ls_names_the_scripts_own_newest_checkpoint(make_run, tmp_path, capsys):
    own = {"step": 100, "tier": "script", "path": str(tmp_path)}
    folder = make_run("gpt2-0000aa", state="STOPPED", checkpoints=[], script_checkpoint=own)
    for where, named in (("gpt2", True), (str(folder.root.parent), False)):
        assert main(["ckpt", "ls", where]) == 0
        assert (f"own newest checkpoint is of step 100: {tmp_path}" in capsys.readouterr().err) == named


def test_export_without_a_checkpoint_points_to_the_scripts_own(make_run, tmp_path, capsys):
    own = {"step": 100, "tier": "script", "path": str(tmp_path)}
    make_run("gpt2-0000aa", state="SUCCEEDED", checkpoints=[], script_checkpoint=own)
    assert main(["ckpt", "export", "gpt2", "--format", "hf"]) != 0
    assert f"own newest checkpoint is of step 100: {tmp_path}" in capsys.readouterr().err


def test_export_of_a_trainer_job_that_saved_only_its_model_points_to_that(make_run, tmp_path, capsys):
    folder = make_run("gpt2-0000aa", state="SUCCEEDED", checkpoints=[])
    record.append(folder.root, [record.outside_attempts(record.OUTPUT, folder=str(tmp_path), rank=0)])

    def names_model(*options):
        assert main(["ckpt", "export", "gpt2", *options]) != 0
        return f"own model is in {tmp_path}" in capsys.readouterr().err

    assert not names_model()
    (tmp_path / "model.safetensors").touch()
    assert names_model()
    assert not names_model("--step", "10")


def test_ls_survives_a_save_that_begins_while_it_lists(run, capsys, monkeypatch):
    def list_and_begin_save(*arguments):
        leftovers = list_leftovers(*arguments)
        (run.checkpoints / "step-000050.attempt-1.tmp").mkdir()
        return leftovers

    monkeypatch.setattr("zrun.cli.commands.ckpt.main.list_leftovers", list_and_begin_save)
    assert [row["step"] for row in told(capsys, "ls")] == [40, 30, 20, 10]


def test_prune_gives_the_error_as_the_reason_why_a_checkpoint_has_stayed(run, capsys, monkeypatch):
    def refuse(*_):
        raise PermissionError("read-only")

    monkeypatch.setattr(pruning, "delete", refuse)
    reasons = {row["step"]: row["reason"] for row in told(capsys, "prune", code=1)["rows"]}
    assert reasons[10] == reasons[30] == "could not be deleted: read-only"


@pytest.mark.parametrize(("state", "kept"), [("STOPPED", [40, 10]), ("SUCCEEDED", [40])])
def test_prune_keeps_the_checkpoint_from_which_a_branch_starts(run, make_run, capsys, state, kept):
    make_run("branch-0000bb", state=state, spec={"checkpoint": {"resume": str(run.checkpoints / "step-000010")}})
    rows = told(capsys, "prune", "gpt2", "--last", "1")["rows"]
    assert steps(run) == kept
    assert ("branch-0000bb" in rows[-1]["reason"]) == (state == "STOPPED")


def test_prune_frees_what_a_resume_has_set_aside_only_on_request(run, make_run, capsys):
    told(capsys, "pin", "30", "gpt2")
    make_run("branch-0000bb", state="STOPPED", spec={"checkpoint": {"resume": str(run.checkpoints / "step-000020")}})
    aside = move_later_aside(run.checkpoints, "gpt2-0000aa", 10)
    rows = told(capsys, "prune", "gpt2", "--older-than", "0s")["rows"]
    assert [(row["step"], row["deleted"]) for row in rows] == [(10, False), (40, False), (30, False), (20, False)]
    assert "--damaged" in rows[1]["reason"]

    told(capsys, "prune", "gpt2", "--damaged")
    assert (steps(run), [found.step for found in scan(aside)]) == ([10], [30, 20])
