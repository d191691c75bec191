"""SaveRequests on one rank."""

from pathlib import Path

import pytest
from tests.support.restart.attempts import announced
from tests.support.restart.save_requests import ask, begin
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag, StopKind
from zrun.restart.saves import program_saver, save_requests

__all__ = ["begin", "install", "start"]


class Program(save_requests.SaveAdapter):
    """Saves after every tenth step."""

    def __init__(self, *, enabled=True, background=False, error=None):
        self.enabled, self.background, self.error = enabled, background, error
        self.saves, self.writing = [], False

    def save(self, step, *, force):
        if not force and step % 10:
            return None
        if force and self.error:
            raise self.error
        self.saves.append(step)
        self.writing = self.background
        Path(f"step-{step}").write_text("state")
        return f"step-{step}"

    def is_writing(self):
        return self.writing

    def wait(self):
        self.writing = False


def train(program, steps):
    with save_requests.SaveRequests(program, steps.start - 1) as requests:
        for step in steps:
            requests.step_done(step)


@pytest.mark.parametrize(("step", "saves"), [(7, [7]), (10, [10]), (12, [10, 12])])
def test_a_stop_saves_its_step_once_and_waits_for_the_disk(begin, step, saves):
    attempt, program = begin(), Program(background=True)
    ask(StopKind.STOP, step)
    with pytest.raises(SystemExit, match="0"):
        train(program, range(6, 30))
    assert (program.saves, program.writing, announced(attempt)) == (saves, False, [step])
    assert attempt.of(RankEventKind.SESSION, "resumed_step") == [5]
    assert attempt.of(RankEventKind.STOPPED_AT, "step") == [step]
    assert attempt.rank.heartbeat.has_flag(Flag.STOPS_AT_STEP), "the agent would end the rank during its cleanup"


def test_a_retry_saves_at_the_last_step_before_the_exception(begin):
    first = begin()
    train(Program(), range(1, 14))
    assert first.rank.last_savable_step == 13
    program = Program()
    begin(2, save_at=13)
    train(program, range(11, 16))
    assert program.saves == [13]


def test_a_request_for_a_step_that_the_program_skips_is_served_after_the_next(begin):
    attempt, program = begin(), Program()
    ask(StopKind.SAVE, 2)
    train(program, range(1, 12, 3))
    assert program.saves == announced(attempt) == [4, 10]


def test_a_regular_save_in_the_background_is_not_awaited_and_is_reported_once_it_has_ended(begin):
    attempt, program = begin(), Program(background=True)
    with save_requests.SaveRequests(program, 9) as requests:
        requests.step_done(10)
        requests.step_done(11)
        assert (program.writing, announced(attempt)) == (True, [])
        program.writing = False
        requests.step_done(12)
        assert announced(attempt) == [10]


@pytest.mark.parametrize(("enabled", "observe"), [(False, False), (True, True)])
def test_nothing_is_forced_with_saving_off_or_while_zrun_only_observes(begin, enabled, observe):
    attempt, program = begin(observe=observe, save_every_steps=1), Program(enabled=enabled)
    with save_requests.SaveRequests(program) as requests:
        requests.step_done(1)
        assert not attempt.rank.heartbeat.has_flag(Flag.STOPS_AT_STEP)
    assert (program.saves, attempt.rank.heartbeat.completed_step()) == ([], 1)


def test_a_forced_save_that_fails_is_reported_and_training_continues(begin):
    attempt, program = begin(), Program(error=OSError("no space"))
    ask(StopKind.SAVE, 2)
    train(program, range(1, 11))
    assert (attempt.of(RankEventKind.SAVE_FAILED, "error"), announced(attempt)) == (["OSError: no space"], [10])


@pytest.mark.parametrize(
    ("step_s", "free", "saves"), [(179, 99, [10, 20]), (250, 99, [8, 10, 18, 20]), (250, 14, [8, 10, 20])]
)
def test_half_an_hour_of_unsaved_work_forces_a_save_if_the_disk_has_room(begin, monkeypatch, step_s, free, saves):
    attempt, program, timer = begin(), Program(), program_saver.EverySeconds
    monkeypatch.setattr(program_saver, "free_bytes", lambda _: free)
    monkeypatch.setattr(
        program_saver,
        "EverySeconds",
        lambda *args: timer(*args, lambda: step_s * attempt.rank.heartbeat.completed_step()),
    )
    train(program, range(1, 21))
    assert program.saves == saves


@pytest.mark.parametrize(("typed", "saves"), [(True, [500]), (False, [])])
def test_an_interval_of_500_steps_counts_only_if_the_user_has_typed_it(begin, typed, saves):
    begin(save_every_steps=500, save_every_explicit=typed)
    program = Program()
    program.save = lambda step, *, force: Program.save(program, step, force=True) if force else None
    train(program, range(495, 505))
    assert program.saves == saves


@pytest.mark.disables_hooks
def test_an_adapter_that_does_not_fit_is_reported_and_leaves_the_programs_saves(begin):
    attempt, program = begin(), Program()
    program.is_writing = None
    ask(StopKind.STOP, 15)
    train(program, range(1, 21))
    (warning,) = attempt.of(RankEventKind.WARNING, "message")
    assert "saving on request was disabled" in warning
    assert program.saves == [10, 20]
