"""Unedited jobs seek in their streams at each restart, and train on the samples that they get under torchrun."""

from pathlib import Path

import pytest
from tests import references
from tests.integrations.test_trainer_engine import OFFLINE, traces

pytestmark = [pytest.mark.long, pytest.mark.extended, pytest.mark.timeout(900)]

SCRIPT = Path(__file__).with_name("scripts") / "streamed.py"
CASES = {
    "transformers": "plain persistent-workers split shuffle stateless cursor",
    "lightning": "plain workers shuffle stateful",
}
SEEKING = {"plain", "workers", "persistent-workers", "split", "stateful"}


@pytest.mark.parametrize("source", ["state", "checkpoint"])
@pytest.mark.parametrize("loop", CASES)
def test_each_restart_continues_at_the_right_sample(make_job, loop, source):
    cases = CASES[loop].split()
    if source == "checkpoint" and "stateful" in cases:
        cases.remove("stateful")  # Lightning restores that loader itself
    job = make_job(
        f"{SCRIPT} {loop} {' '.join(cases)}",
        every=1000,
        memory="1 steps" if source == "state" else "'off'",
        restart="max_restarts: 20",
        env=OFFLINE | {"KILL": "1"},
    )
    assert job.run(timeout=800) == 0, job.story()

    reference = traces(references.under_torchrun(SCRIPT, f"{loop} {CASES[loop]}"))
    assert traces(job.folder) == {key: ids for key, ids in reference.items() if key[0].split(".")[1] in cases}

    restarts = range(2, job.verdict["attempt"] + 1)
    seeks = [any("a seek has passed over" in line["msg"] for line in job.log_lines(number, 0)) for number in restarts]
    assert seeks == [case in SEEKING for case in cases for _ in range(1 + ("workers" in case))], job.story()
    assert [risk for risk in job.verdict["resume_risks"] if "Lightning's checkpoint lacks" not in risk["what"]] == []
