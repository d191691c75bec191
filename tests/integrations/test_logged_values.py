"""What Trainer and Lightning log is recorded without an edit, and a non-finite loss is seen at its own step."""

import json
from pathlib import Path

import pytest

SCRIPT = Path(__file__).with_name("scripts") / "logs_nan.py"


@pytest.mark.extended
@pytest.mark.parametrize("framework", ["trainer", pytest.param("lightning", marks=pytest.mark.long)])
def test_the_frameworks_own_log_is_recorded(make_job, framework):
    job = make_job(f"{SCRIPT} {framework}", nproc=1, every=5)
    assert job.run("--set", "checkpoint.keep.last=3") == 0, job.story()
    records = map(json.loads, job.zrun("metrics", "--json").stdout.splitlines())
    recorded = [(record["step"], name, str(value)) for record in records for name, value in record["values"].items()]
    logged = [(step, name, str(value)) for step, name, value in json.loads((job.folder / "logged.json").read_text())]
    assert {step for step, _, _ in logged} == {5, 10, 15, 20}
    hidden = [(step, "loss", "nan") for step in range(13, 21)] if framework == "trainer" else []
    assert sorted(recorded) == sorted(logged + hidden)
    assert [loss["text"] for loss in job.verdict["bad_losses"]] == ["loss became nan at step 13 on rank 0"]
    assert json.loads((job.run_dir / "series.json").read_text())["loss"]["value"] == "nan"

    (kept,) = (job.run_dir / "preserved/before-step-13").iterdir()
    (loss,) = job.verdict["bad_losses"]
    assert (loss["lasting"], loss["script_save"]) == (True, {"step": 12, "path": str(kept)})
    if framework == "trainer":
        assert kept.name == "checkpoint-12"
        assert {path.name for path in kept.iterdir()} == {path.name for path in job.folder.glob("out/checkpoint-20/*")}
    else:
        assert kept.name.endswith("step=12.ckpt")

    done = job.zrun("resume", "--step", "10", timeout=150)
    assert done.returncode == 0, done.stderr + job.story()
    assert (job.verdict["attempts"][1]["resumed_from"]["step"], job.verdict["bad_losses"]) == (10, [])
    assert json.loads((job.run_dir / "series.json").read_text())["loss"]["value"] > 0
