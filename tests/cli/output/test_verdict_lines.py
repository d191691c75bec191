"""A verdict has the whole error, and claims no step and no file that is not there."""

import pytest

from zrun.cli.output.incident_text import format_cause
from zrun.cli.output.verdict import format_verdict
from zrun.client.disk_use import is_deleted
from zrun.decisions.root_cause.formatting import truncate_line
from zrun.decisions.views.account import describe_skipped
from zrun.decisions.views.decoding import decode_status

LAST_WORDS = "Unused: head.weight"


def failed_with(message, **fields):
    incident = {
        "id": 1,
        "attempt": 1,
        "class": "crash",
        "rank": 1,
        "exception": "RuntimeError",
        "message": message,
        "description": truncate_line(f"rank 1 raised RuntimeError: {message}"),
    }
    return decode_status({"job": "toy", "state": "FAILED", "incident": 1, "incidents": [incident], **fields})


@pytest.mark.parametrize("separator", [" ", "\n"])
@pytest.mark.parametrize("sentences", [1, 38, 80])
def test_a_long_error_is_whole(sentences, separator):
    message = " ".join(["A gradient is missing."] * sentences) + separator + LAST_WORDS
    status = failed_with(message)
    for lines in (format_verdict(status, "/run"), format_cause(status["incidents"][0])):
        words = " ".join(" ".join(lines).split())
        assert words.count("A gradient is missing.") == sentences
        assert LAST_WORDS in words


def test_an_error_of_too_many_lines_keeps_its_start_and_its_end():
    lines = format_verdict(failed_with("size mismatch\n" * 100 + LAST_WORDS), "/run")
    assert lines[0] == "toy FAILED: rank 1 raised RuntimeError: size mismatch"
    assert "see `zrun incidents toy`" in lines[5]
    assert lines[9].strip() == LAST_WORDS


@pytest.mark.parametrize(("completed_step", "steps"), [(1, "no step"), (2, "steps 1-2")])
def test_a_skipped_step_is_named_by_its_number_and_is_no_training(completed_step, steps):
    attempt = {"attempt": 3, "outcome": "fault", "first_step": 1, "completed_step": completed_step}
    skipped = {"quarantined": ["s000001"]}
    lines = format_verdict(failed_with("x", attempts=[attempt | skipped], **skipped), "/run")
    assert f"  attempts  attempt 3: fault, {steps}" in lines
    assert "  skipped   step 1" in lines
    assert describe_skipped("s000001") == "step 1 is skipped from now on"


def test_a_log_and_evidence_are_named_only_if_they_exist(tmp_path):
    def named_paths():
        lines = format_verdict(failed_with("x"), str(tmp_path), is_deleted=is_deleted)
        return [line.split()[1] for line in lines if str(tmp_path) in line]

    log = tmp_path / "logs/attempt-1/rank-1.jsonl"
    evidence = tmp_path / "incidents/0001"
    log.parent.mkdir(parents=True)
    assert named_paths() == [str(tmp_path)]

    log.touch()
    evidence.mkdir(parents=True)
    assert named_paths() == [str(log), str(evidence)]


def test_an_incident_between_two_steps_names_the_finished_one():
    incident = failed_with("x")["incidents"][0] | {"step": 31, "after_step": 30}
    assert "  at        after step 30" in format_cause(incident)


def test_a_single_step_is_no_range():
    attempt = {"attempt": 1, "outcome": "fault", "first_step": 1, "completed_step": 1}
    assert "  attempts  attempt 1: fault, step 1" in format_verdict(failed_with("x", attempts=[attempt]), "/run")


def test_a_step_and_a_message_of_different_attempts_are_told_apart():
    first = failed_with("no checkpoint-10")["incidents"][0] | {"after_step": 10}
    last = failed_with("no checkpoint-20")["incidents"][0] | {"id": 2, "attempt": 2, "first_incident": 1}
    lines = format_verdict(failed_with("", incident=2, incidents=[first, last]), "/run")
    assert lines[2] == "  after     step 10, in attempt 1; the message above is from attempt 2"
