"""The console chooses its lines by the fields of a status, so a rewording of the job's reason changes no choice."""

from types import SimpleNamespace

from tests.decisions.playbook import After, ended, heard, killed, running, started, suspects
from tests.support.cli.views import as_json

from zrun.cli.output.state_lines import StateLines
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.status import job_view


def print_lines(play, reword=str, is_polled=lambda _: True):
    """Return the lines without their times. `reword` changes each reason and each resolution."""
    lines = []
    display = SimpleNamespace(output_passthrough=None, message=lambda text, _: lines.append(text.split(" ", 1)[1]))
    state_lines, machine = StateLines(display, lambda _: False), JobMachine(play.job.job)
    for number, at, event, _ in play.journal:
        machine.handle(event, number, at)
        status = decode_status(as_json(job_view(machine.job, at, {})))
        status["reason"] = reword(status["reason"])
        for incident in status["incidents"]:
            incident["resolution"] = incident["resolution"] and reword(incident["resolution"])
        if is_polled(status):
            state_lines.show(status, at)
    return lines


def test_a_suspicion_and_its_end_are_shown_whatever_the_reason_says():
    play = running().given(suspects(1, blind_s=12.0), After(1), suspects(1, cleared=True, blind_s=13.0))
    *_, suspicion, end = print_lines(play, str.upper)
    assert [suspicion, end] == print_lines(play)[-2:]
    assert suspicion.startswith("suspected hang: rank 1")
    assert "not proved, waiting" in suspicion
    assert end == "RUNNING: rank 1 made progress again after 13s; it was no hang"


def recover(play, attempt):
    play.given(ended("a", attempt, killed(1)), heard("a", "failed", attempt, step=60 * attempt), After(1))
    play.given(heard("a", "idle", attempt, step=60 * attempt), After(3))
    return play.given(heard("a", "running", attempt + 1), started(attempt + 1, 50 * attempt))


def test_the_wait_for_the_ranks_is_held_back_whatever_the_reason_says():
    play = recover(running(), 1)
    lines = print_lines(play, lambda reason: reason.replace("waiting for the workers", "awaiting the ranks"))
    assert lines == print_lines(play)
    assert lines[-1].startswith("RUNNING: attempt 2 resumed at step 50")


def test_a_missed_resume_is_shown_once_whatever_the_resolution_says():
    play = recover(recover(running(), 1), 2)
    lines = print_lines(play, str.upper, lambda status: status["attempt"] != 2)
    resumes = [line.partition(" AT STEP")[0] for line in lines if "RESUMED" in line]
    assert resumes == ["RUNNING: ATTEMPT 2 RESUMED", "RUNNING: ATTEMPT 3 RESUMED"]
