"""A run that diverges says so, keeps its way back, and is repaired with `zrun resume --step`."""

import csv
import json
import math
import sys

import pytest
from tests.e2e.conftest import SCRIPTS, fetch_status
from tests.forking import starts

SCRIPT = SCRIPTS / "diverges.py"


def steps_on_disk(folder):
    return sorted(int(path.name.removeprefix("step-")) for path in folder.glob("step-*"))


def has_memory_sample(job):
    runs = (path.parent for path in job.folder.glob("runs/*/coordinator.json"))
    served = (fetch_status(run / "coordinator.json", run / "token", f"{run.name}/series") for run in runs)
    return any(any(series.get("usage", {}).get("rank_memory_bytes", ())) for series in served)


@pytest.mark.parametrize(("kind", "nproc"), [("dataloader", 2), pytest.param("loader", 1, marks=pytest.mark.long)])
def test_a_diverged_run_is_reported_and_rolled_back(make_job, kind, nproc):
    job = make_job(f"{SCRIPT} {kind}", nproc=nproc)
    # Memory is sampled by the clock, and these 60 steps can end before the first sample is due.
    hold = job.folder / "hold"
    hold.touch()
    job.start()
    job.until("a sample of the ranks' memory", lambda: has_memory_sample(job))
    hold.unlink()
    assert job.finish() == 0, job.story()
    text = f"loss became nan at step 25 on rank {nproc - 1}"
    way_back = f"zrun resume {job.run_dir.name} --step 20"
    assert job.output().count(text) == 1, job.output()
    assert way_back in job.output()
    assert f"{text}; to go back, run `{way_back}`" in job.zrun("status").stdout
    checkpoints = job.run_dir / "checkpoints"
    assert steps_on_disk(checkpoints) == [10, 20, 40, 50, 60]

    series = json.loads((job.run_dir / "series.json").read_text())
    columns = series["columns"]
    assert columns["spike"][columns["step"].index(7)] == 1000
    assert (sum(filter(None, columns["loss:non_finite"])), series["loss"]["value"]) == (36, "nan")
    assert max(filter(None, series["usage"]["rank_memory_bytes"])) > 1 << 20

    done = job.zrun("resume", "--step", "20", "--skip-batches", "24-28", timeout=150)  # across the end of an epoch
    assert done.returncode == 0, done.stderr + job.story()
    assert (job.verdict["bad_losses"], job.verdict["attempts"][1]["resumed_from"]["step"]) == ([], 20)
    (aside,) = checkpoints.glob(".zrun/after-step-000020.*")
    assert steps_on_disk(aside) == [40, 50, 60]
    command = [sys.executable, str(SCRIPT), "plain", *map(str, range(24, 29))]
    assert job.weights() in starts.run(command).stdout

    rows = list(csv.DictReader(job.zrun("metrics", "--rank", str(nproc - 1)).stdout.splitlines()))
    losses = [(int(row["attempt"]), int(row["step"]), math.isfinite(float(row["loss"]))) for row in rows if row["loss"]]
    assert losses == [(1, step, step < 25) for step in range(1, 61)] + [(2, step, True) for step in range(21, 61)]
    assert {row["note"] for row in rows} == {"", "'=1+1"}
