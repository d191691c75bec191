"""Trainer and Lightning jobs that keep state in attributes end as they do without zrun and without a fault."""

import json
import os
import sys
from pathlib import Path

import pytest
from tests.forking import starts
from tests.support.integrations.traces import OFFLINE

SCRIPT = Path(__file__).parent / "scripts" / "kept_in_attributes.py"


@pytest.mark.long
@pytest.mark.parametrize(("framework", "loaded"), [("trainer", "trainer.weight"), ("lightning", "Net.weight")])
def test_meters_clocks_flags_and_the_starting_checkpoint(make_job, tmp_path, framework, loaded):
    (reference := tmp_path / "reference").mkdir()
    start = reference / "start"
    done = starts.run([sys.executable, str(SCRIPT), framework, str(start)], cwd=reference, env=os.environ | OFFLINE)
    assert done.returncode == 0, done.stderr
    job = make_job(f"{SCRIPT} {framework} {start}", nproc=1, every=500, memory="1 steps", env=OFFLINE)
    assert job.run(timeout=300) == 0, job.story()
    assert job.verdict["attempts"][1]["resumed_from"] == {"tier": "memory", "step": 26}, job.story()
    expected = (reference / "results.jsonl").read_text().splitlines()
    assert (job.folder / "results.jsonl").read_text().splitlines() == 2 * expected
    assert job.verdict["resume_risks"] == []
    record = json.loads(job.zrun("describe", "toy", "--json").stdout)["attributes"]
    assert {loaded, "Callback.meters[1].count", "trainer.state.rows"} <= set(record["restored"])
    assert "trainer._globalstep_last_logged" not in record["restored"], "the loop's state has it"
    shown = job.zrun("describe", "toy").stdout
    assert "  Callback.meters[*].count (2)\n" in shown
    assert "  Callback.hooked: it describes work that was lost with the process\n" in shown
