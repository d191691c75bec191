"""`zrun rm`, `zrun clean` and `zrun bundle`."""

import fcntl
import json
import os
import subprocess
import sys
import tarfile
import time
from dataclasses import replace

import pytest
from tests.core import written

from zrun.cli.main import main
from zrun.cli.output import console
from zrun.core.release import stamp
from zrun.formats.checkpoint import manifest


def write(path, text="x"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def age(folder, days):
    os.utime(folder.verdict_file, (time.time() - days * 86400,) * 2)
    return folder


def test_rm_frees_what_du_counts_and_touches_nothing_outside(make_run, tmp_path, capsys):
    outside = write(tmp_path / "shared" / "step-000010" / "weights")
    run = make_run("a-0000aa", state="FAILED", spec={"checkpoint": {"dir": str(tmp_path / "shared")}})
    write(run.rank_log(1, 0), "x" * 100_000)
    run.checkpoints.symlink_to(tmp_path / "shared")
    size = int(subprocess.check_output(["du", "-sB1", run.root]).split()[0])
    assert main(["rm", "a", "--dry-run", "--json"]) == 0
    assert [(row["bytes"], row["deleted"]) for row in json.loads(capsys.readouterr().out)] == [(size, False)]
    assert main(["rm", "a", "--yes"]) == 0
    assert (run.root.exists(), outside.exists()) == (False, True)


@pytest.mark.parametrize("suffix", ["", ".attempt-1"])
def test_a_pinned_checkpoint_stays_until_it_is_unpinned(make_run, capsys, suffix):
    run = make_run("a-0000aa", state="SUCCEEDED")
    pinned, other = (write(run.checkpoints / f"step-0000{step}{suffix}" / "weights") for step in (10, 20))
    write(run.checkpoints / ".zrun/pins/step-000010.json", "{}")
    aside = write(run.checkpoints / ".zrun/after-step-000010.0000aa/step-000030/weights")
    frozen = write(run.checkpoints / ".zrun/frozen/rank-0.0000aa.safetensors")
    assert main(["rm", "a", "--yes"]) == 0
    assert f"step-000010{suffix}: pinned" in capsys.readouterr().err
    assert frozen.exists(), "the pinned checkpoint may omit these weights"
    assert (pinned.exists(), other.parent.exists(), aside.exists(), run.token.exists()) == (True, False, False, False)
    assert main(["ckpt", "unpin", "10", "a"]) == main(["rm", "a", "--yes"]) == 0
    assert not run.root.exists()


def test_a_checkpoint_with_the_users_files_stays_until_they_are_gone(make_run, capsys):
    run = make_run("a-0000aa", state="SUCCEEDED")
    export = write(with_training(run) / "export.pt")
    assert main(["rm", "a", "--yes"]) == main(["rm", "a", "--yes"]) == 0
    assert "step-000020: zrun has not written export.pt in it" in capsys.readouterr().err
    assert (export.exists(), [path.name for path in run.checkpoints.glob("step-*")]) == (True, ["step-000020"])
    export.unlink()
    assert (main(["rm", "a", "--yes"]), run.root.exists()) == (0, False)


def with_training(run, place="checkpoints"):
    """Step 30 was never completed."""
    for step in (10, 20):
        written.write(run.root / place, step, job=run.job)
    write(run.root / place / "step-000030/rank-0.safetensors")
    return run.root / place / "step-000020"


def only_copies(capsys):
    assert main(["rm", "a", "--unfinished", "--dry-run", "--json"]) == 0
    return json.loads(capsys.readouterr().out)[0]["only_copies"]


@pytest.mark.parametrize(
    "command", ["rm a", "rm a --yes", "rm a --dry-run", "rm a --json", "clean --older-than 30d --yes"]
)
def test_the_only_copies_are_named_while_they_still_exist(make_run, monkeypatch, command):
    run = age(make_run("a-0000aa", state="FAILED"), 40)
    checkpoint = with_training(run)
    size = console.size(sum(file.stat().st_size for file in checkpoint.iterdir()))
    preserved = write(run.root / "preserved/attempt-1/out/last.pt", "x" * 2048)
    said = []
    monkeypatch.setattr(console, "say", lambda text, *_: said.append((text, checkpoint.exists(), preserved.exists())))
    assert main(command.split()) == 0
    in_time = "\n".join(text for text, *existed in said if all(existed))
    assert f"the checkpoint of step 20 in {checkpoint} ({size})" in in_time
    assert f"{run.root / 'preserved'} (1 file, {console.size(2048)})" in in_time
    assert run.root.exists() == ("--dry-run" in command)


@pytest.mark.parametrize("place", ["checkpoints", "state/here"])
@pytest.mark.parametrize("state", ["FAILED", "STOPPED", "PREEMPTED", "RUNNING"])
def test_json_lists_the_newest_checkpoint_of_a_job_that_has_not_succeeded(make_run, capsys, state, place):
    checkpoint = with_training(make_run("a-0000aa", state=state, spec={"checkpoint": {"dir": place}}), place)
    sizes = [file.stat().st_size for file in checkpoint.iterdir()]
    expected = {"kind": "checkpoint", "path": str(checkpoint), "step": 20, "files": len(sizes), "bytes": sum(sizes)}
    assert only_copies(capsys) == [expected]


def with_export(run, file, step=20):
    """Record it as release 0.11.0 does."""
    fields = {"after_step": step, "file": str(write(file)), "modified_ns": file.stat().st_mtime_ns}
    entry = {"event": "final-weights", "attempt": 1, "rank": 0, **fields}
    write(run.node("a") / "saved-work.jsonl", json.dumps(stamp(entry)))
    return file


def test_clean_skips_the_only_copy_of_a_finished_training_and_rm_names_it(make_run, capsys):
    checkpoint = with_training(age(make_run("a-0000aa", state="SUCCEEDED"), 40))
    assert main(["clean", "--older-than", "30d", "--yes"]) == 0
    assert f"keeping a-0000aa: {checkpoint} may be the only copy" in capsys.readouterr().err
    assert [copy["path"] for copy in only_copies(capsys)] == [str(checkpoint)]
    assert (main(["rm", "a", "--yes"]), checkpoint.exists()) == (0, False)


@pytest.mark.parametrize("export", ["intact", "deleted", "overwritten", "older", "in the run"])
def test_clean_takes_a_finished_run_only_if_its_export_stays(make_run, tmp_path, export):
    run = age(make_run("a-0000aa", state="SUCCEEDED"), 40)
    with_training(run)
    folder = run.root if export == "in the run" else tmp_path
    file = with_export(run, folder / "model.pt", step=10 if export == "older" else 20)
    if export == "deleted":
        file.unlink()
    if export == "overwritten":
        os.utime(file, (0, 0))
    assert main(["clean", "--older-than", "30d", "--yes"]) == 0
    assert run.root.exists() == (export != "intact")


@pytest.mark.parametrize(
    ("plan", "stays"),
    [
        ({"total_steps": 20}, True),
        ({"total_steps": 21}, False),
        ({"total_epochs": 1}, True),
        ({"total_epochs": 2}, False),
    ],
)
def test_clean_skips_a_job_that_has_failed_after_its_training(make_run, plan, stays):
    run = age(make_run("a-0000aa", state="FAILED"), 40)
    checkpoint = with_training(run)
    (checkpoint / "manifest.json").write_text(replace(manifest.read(checkpoint), fingerprint=plan).to_json())
    assert main(["clean", "--older-than", "30d", "--yes"]) == 0
    assert run.root.exists() == stays


def test_of_a_job_that_has_exported_its_weights_only_preserved_files_are_named(make_run, tmp_path, capsys):
    run = make_run("a-0000aa", state="SUCCEEDED")
    with_training(run)
    with_export(run, tmp_path / "model.pt")
    (run.root / "preserved/attempt-1").mkdir(parents=True)
    assert only_copies(capsys) == []
    write(run.root / "preserved/attempt-1/last.pt")
    assert [one["kind"] for one in only_copies(capsys)] == ["preserved"]


def test_a_checkpoint_that_stays_or_holds_no_training_is_not_named(make_run, tmp_path, capsys):
    run = make_run("a-0000aa", state="FAILED")
    written.write(run.checkpoints, 0, job=run.job)
    assert only_copies(capsys) == []
    with_training(run)
    assert main(["ckpt", "pin", "20", "a"]) == 0
    capsys.readouterr()
    assert only_copies(capsys) == []
    assert main(["ckpt", "unpin", "20", "a"]) == 0
    capsys.readouterr()
    run.checkpoints.symlink_to(run.checkpoints.rename(tmp_path / "elsewhere"))
    assert only_copies(capsys) == []


def test_runs_that_are_alive_or_needed_are_refused(make_run, coordinator, capsys):
    live = coordinator(make_run("live-0000aa", state="RUNNING")).folder
    ending, cut = make_run("ending-0000aa", state="STOPPED"), make_run("cut-0000aa", state="RUNNING")
    base = make_run("base-0000aa", state="SUCCEEDED")
    make_run("tune-0000aa", state="PREEMPTED", spec={"checkpoint": {"resume": str(base.checkpoints / "step-000010")}})
    with ending.supervisor_lock.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for job, why in [("live", "still running"), ("ending", "still running"), ("base", "tune-0000aa uses its")]:
            assert main(["rm", "cut", job, "--unfinished", "--yes"]) == 2
            assert why in capsys.readouterr().err
    assert main(["rm", "cut", "--yes"]) == 2
    assert all(run.spec_json.exists() for run in (live, ending, cut, base))
    assert main(["rm", "cut", "--unfinished", "--yes"]) == 0
    assert not cut.root.exists()


def test_clean_takes_only_old_runs_that_nothing_will_resume(make_run, tmp_path):
    for name, state, days in [
        ("old", "FAILED", 40),
        ("new", "FAILED", 2),
        ("wait", "PREEMPTED", 40),
        ("cut", "RUNNING", 40),
    ]:
        age(make_run(f"{name}-0000aa", state=state), days)
    assert main(["clean", "--older-than", "30d"]) == 2
    assert (tmp_path / "runs/old-0000aa").exists()
    assert main(["clean", "--older-than", "30d", "--yes"]) == 0
    assert sorted(path.name for path in (tmp_path / "runs").iterdir()) == ["cut-0000aa", "new-0000aa", "wait-0000aa"]


@pytest.mark.system("root")
def test_a_folder_mounted_inside_the_run_is_spared(make_run, tmp_path):
    run, data = make_run("a-0000aa", state="FAILED"), write(tmp_path / "data" / "samples")
    (run.root / "mounted").mkdir()
    script = 'mount --bind "$1" "$2" && exec "$3" -m zrun.cli.main rm a --yes'
    subprocess.run(
        ["unshare", "-m", "sh", "-c", script, "-", data.parent, run.root / "mounted", sys.executable], check=True
    )
    assert (data.exists(), run.token.exists()) == (True, False)


def test_a_bundle_has_the_evidence_and_no_credential(make_run, write_log, tmp_path, monkeypatch):
    hidden = {
        name: f"{name}-0123456789"
        for name in ["token", "declared", "variable", "option", "setup", "url", "bearer", "peer", "link"]
    }
    hidden["format"] = "hf_" + "a1" * 17
    monkeypatch.setenv("DATA_ACCESS", hidden["declared"])
    spec = {
        "run": ["train.py", "--api-key", hidden["option"], "--max-tokens", "512"],
        "secrets": ["DATA_ACCESS"],
        "env": {"WANDB_API_KEY": hidden["variable"], "NCCL_DEBUG": "INFO"},
        "setup": f"export HF_TOKEN='{hidden['setup']}'",
    }
    run = make_run("a-0000aa", state="FAILED", spec=spec, incidents=[{"rank": 40}])
    run.token.write_text(hidden["token"])
    printed = [hidden[name] for name in ("token", "declared", "variable", "option", "setup", "format")]
    printed += [f"https://me:{hidden['url']}@host/repo", f"Authorization: Bearer {hidden['bearer']}"]
    write_log(run, 1, 40, ["too early", *printed, "KeyError: 'loss'"])
    write_log(run, 1, 41, ["bystander"])
    write(run.events, json.dumps({"order": {"key": hidden["peer"]}}) + "\n")
    write(run.incident(1) / "roll-call.txt", "rank 40 is missing")
    (run.incident(1) / "linked.txt").symlink_to(write(tmp_path / "private", hidden["link"]))
    output = tmp_path / "report.tar.gz"
    assert main(["bundle", "-o", str(output), "--lines", str(len(printed) + 1)]) == 0
    with tarfile.open(output) as archive:
        files = {one.name.partition("/")[2]: archive.extractfile(one).read().decode() for one in archive}
    assert sorted(files) == [
        *("bundle.json", "events.jsonl", "incidents/0001/roll-call.txt", "logs/attempt-1/rank-40.jsonl"),
        *("spec.json", "verdict.json", "versions.json"),
    ]
    assert [name for name, value in hidden.items() if value in str(files)] == []
    lines = [json.loads(line)["msg"] for line in files["logs/attempt-1/rank-40.jsonl"].splitlines()]
    assert (lines[0], lines[-1]) == ("[secret]", "KeyError: 'loss'")
    kept = json.loads(files["spec.json"])
    assert (kept["run"][-1], kept["env"]["NCCL_DEBUG"]) == ("512", "INFO")
    assert json.loads(files["versions.json"])["attempts"] == [], (
        "the run has recorded none, and today's are not its own"
    )
    assert main(["bundle", "-o", str(output)]) == 2


def test_check_and_resume_take_the_env_file_of_the_launch(make_run, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("KEY", "restored afterwards")
    monkeypatch.delenv("KEY")
    monkeypatch.chdir(tmp_path)
    for name, text in {
        "t.py": "",
        ".env": "LR=1\nKEY=hunter22\n",
        "job.yaml": "name: b\nrun: t.py $LR\nsecrets: [KEY]\n",
    }.items():
        write(tmp_path / name, text)
    assert (main(["check"]), main(["check", "--env-file", ".env"])) == (2, 0)
    make_run("a-0000aa", state="SUCCEEDED", spec={"secrets": ["KEY"]})
    assert main(["resume", "a", "--env-file", ".env"]) == 2
    assert ("nothing to resume" in capsys.readouterr().err, os.environ["KEY"], "LR" in os.environ) == (
        True,
        "hunter22",
        False,
    )


def test_a_checkpoint_that_was_written_in_place_is_named_as_the_only_copy(make_run, capsys):
    newest = with_training(make_run("a-0000aa", state="FAILED"))
    in_place = newest.rename(newest.with_suffix(".attempt-1"))
    assert [copy["path"] for copy in only_copies(capsys)] == [str(in_place)]
