"""Unedited jobs seek in their streams at each restart, and train on the samples that they get under torchrun."""

import re
from itertools import product
from pathlib import Path

import pytest
from tests.support import references
from tests.support.integrations.traces import OFFLINE, traces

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
    seeks = [any("a seek has skipped" in line["msg"] for line in job.log_lines(number, 0)) for number in restarts]
    assert seeks == [case in SEEKING for case in cases for _ in range(1 + ("workers" in case))], job.story()
    assert [risk for risk in job.verdict["resume_risks"] if "Lightning's checkpoint lacks" not in risk["what"]] == []


@pytest.mark.parametrize(
    ("loop", "memory", "stream"),
    [
        *product(["transformers", "lightning", "session", "plain"], ["1 steps"], ["declared", "ordinary"]),
        *product(["transformers", "lightning-checkpoint"], ["'off'"], ["declared", "ordinary"]),
        ("lightning-epoch", "1 steps", "declared"),
        ("lightning-own-offset", "'off'", "ordinary"),
        ("lightning-own-offset", "1 steps", "ordinary"),
        ("lightning-own-resume", "1 steps", "ordinary"),
    ],
)
def test_a_stream_that_does_not_repeat_keeps_its_position_unless_it_declares_none(make_job, loop, memory, stream):
    capture = "checkpoint.capture_loop: true" if loop == "plain" else ""
    script = SCRIPT.with_name("resampled.py")
    job = make_job(f"{script} {loop} {stream}", every=1000, memory=memory, extra=capture, env=OFFLINE)
    assert job.run(timeout=400) == 0, job.story()

    is_read_again = stream == "ordinary" or loop == "lightning-epoch"
    rows_per_step = 2 if loop == "transformers" else 1  # under Trainer, rank 0 reads for both ranks
    for attempt, rank in product((2, 3), (0, 1)):
        matches = (re.fullmatch(r"step (\d+) row (\d+)", line["msg"]) for line in job.log_lines(attempt, rank))
        # A captured loop has saved the batch of its first step, so the second one shows the stream's position.
        step, row = map(int, list(filter(None, matches))[1].groups())
        assert step > 90, job.story()
        assert abs(row - rows_per_step * step) <= 2 if is_read_again else row < 25

    assert job.verdict["step"] == 120
    risks = [risk for risk in job.verdict["resume_risks"] if "Lightning's checkpoint lacks" not in risk["what"]]
    is_left_to_script = (loop, memory) == ("lightning-own-offset", "'off'")
    assert {risk["code"] for risk in risks} == (set() if is_left_to_script else {"batch-differs"})
    assert any("has no position" in risk["what"] for risk in risks) != is_read_again
    if stream == "ordinary" and not is_left_to_script:
        assert any("zrun_has_position = False" in risk["hint"] for risk in risks)


@pytest.mark.parametrize(
    ("source", "memory"), [("checkpoint", "1 steps"), ("checkpoint", "'off'"), ("trainer", "1 steps")]
)
def test_a_stream_that_its_script_moves_is_not_skipped_twice(make_job, source, memory):
    job = make_job(f"{SCRIPT.with_name('moved_stream.py')} {source}", every=1000, memory=memory, env=OFFLINE)
    assert job.run(timeout=400) == 0, job.story()

    for rank in (0, 1):
        lines = {line["msg"] for attempt in (1, 2, 3) for line in job.log_lines(attempt, rank)}
        trained = {line for line in lines if re.fullmatch(r"step \d+ row \d+", line)}
        assert trained == {f"step {step} row {step}" for step in range(55)}, job.story()
    assert [risk for risk in job.verdict["resume_risks"] if "Lightning's checkpoint lacks" not in risk["what"]] == []
