"""The order of things at the end of a step, with savers that only record their calls."""

import time
from itertools import pairwise

import pytest

from zrun.core.guard import Guard
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag, StopKind, create_heartbeat, heartbeat_path
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.framework import framework_steps_of
from zrun.watch.steps.saver import Saver, SaveStatus
from zrun.watch.steps.training import training_of


class Loop:
    """A framework's loop on one rank, and the agent's side of its heartbeat."""

    def __init__(self, folder):
        path = heartbeat_path(folder, 0)
        create_heartbeat(path, 0, 1, 0.0)
        self.log = []
        self.agent = HeartbeatReader(path)
        self.rank = RankContext(0, 1, 1, RankSettings(), heartbeat=HeartbeatWriter(path))
        self.rank.note = self._note
        self.training = training_of(self.rank)
        self.steps = framework_steps_of(self.rank)
        self.steps.on_train_begin(0, None)

    def _note(self, kind, **fields):
        if kind is RankEventKind.STOPPED_AT:
            self.log.append(f"stopped at {fields['step']}, saved: {fields['saved']}")

    def ask(self, kind, step):
        self.agent.write_order(kind, 1, step, 1, time.time() + 60)

    def run(self, *steps):
        for step in steps:
            self.steps.on_step_begin(step)
            self.steps.on_step_end(step)
            self.steps.on_safe_point(step)

    @property
    def stops_at_step(self):
        return Flag.STOPS_AT_STEP in self.agent.read().flags


class Recording(Saver):
    def __init__(self, loop, name, *, first=False, postpones=(), fails=False):
        self.guard = Guard.with_error_handler(lambda _: loop.training.remove_saver(self))
        self._loop = loop
        self._name = name
        self._postpones = postpones
        self._fails = fails
        self.snapshots = []
        self.requests = []
        loop.training.add_saver(self, first=first)

    def snapshot(self, *, last):
        self.snapshots.append(self._loop.training.step)

    def save_requested(self):
        self.requests.append(self._loop.training.step)

    def save(self, request, *, last):
        step = self._loop.training.step
        if request is StopKind.NONE:
            return SaveStatus.NOT_SAVED
        if self._fails:
            raise OSError("injected")
        if step in self._postpones:
            return SaveStatus.POSTPONED
        self._loop.log.append(f"{self._name} saves {step}")
        return SaveStatus.SAVED

    def on_any_rank(self, own):
        return own


@pytest.fixture
def loop(tmp_path):
    return Loop(tmp_path)


def test_a_stop_is_reported_after_the_first_save_and_obeyed_after_the_last(loop):
    program = Recording(loop, "program")
    Recording(loop, "state", first=True)
    loop.ask(StopKind.STOP, 2)
    with pytest.raises(SystemExit, match="0"):
        loop.run(1, 2, 3)
    assert loop.log == ["state saves 2", "stopped at 2, saved: True", "program saves 2"]
    for saver in [*loop.training.savers]:
        loop.training.remove_saver(saver)
    assert program.snapshots == [1, 2]
    assert loop.stops_at_step, "the agent would end the rank during its cleanup"


def run_timed(loop, monkeypatch, steps, step_s):
    """Return the steps after which a poller and a step poller were called."""
    polled, step_polled = [], []
    loop.rank.pollers.append(lambda _: polled.append(loop.training.step + 1))
    loop.rank.step_pollers.append(lambda _: step_polled.append(loop.training.step + 1))
    monkeypatch.setattr(time, "monotonic", lambda: 1000 + loop.training.step * step_s)
    loop.run(*range(1, steps + 1))
    return polled, step_polled


def test_pollers_run_after_each_early_step_and_later_twice_a_second(loop, monkeypatch):
    polled, step_polled = run_timed(loop, monkeypatch, 400, 0.125)
    assert set(polled) >= set(range(1, 21))
    assert {later - earlier for earlier, later in pairwise(polled[-40:])} == {4}
    assert set(step_polled) == set(range(1, 401))


def test_a_request_is_served_at_its_step_although_no_poller_is_due(loop, monkeypatch):
    Recording(loop, "state")
    polled, _ = run_timed(loop, monkeypatch, 400, 0.001)
    step = polled[-1] + 14 + 2
    loop.ask(StopKind.SAVE, step)
    loop.run(*range(401, step + 2))
    assert step not in polled
    assert loop.log == [f"state saves {step}"]


def test_a_postponed_request_is_noted_once_and_served_by_all_savers_at_one_later_step(loop):
    state = Recording(loop, "state", postpones=(2, 3))
    Recording(loop, "program")
    loop.ask(StopKind.SAVE, 2)
    loop.run(1, 2, 3, 4, 5)
    assert (loop.log, state.requests) == (["state saves 4", "program saves 4"], [2])


class Delaying(Recording):
    """Saves at the steps in `saves`, and delays the stop until the step `until`."""

    def __init__(self, loop, *, saves, until):
        super().__init__(loop, "state")
        self._saves = saves
        self._until = until

    def save(self, request, *, last):
        step = self._loop.training.step
        if step < min(self._saves):
            return SaveStatus.POSTPONED
        return SaveStatus.SAVED if step in self._saves else SaveStatus.NOT_SAVED

    def delays_stop(self):
        return self._loop.training.step < self._until


def test_a_saver_can_delay_a_stop_and_save_again_and_only_its_saves_are_reported(loop):
    Delaying(loop, saves=(2, 4), until=6)
    loop.ask(StopKind.STOP, 1)
    with pytest.raises(SystemExit, match="0"):
        loop.run(*range(1, 9))
    assert (loop.log, loop.training.step) == (["stopped at 2, saved: True", "stopped at 4, saved: True"], 6)


def test_a_delay_ends_before_a_step_that_would_last_beyond_half_of_the_stops_time(loop, monkeypatch):
    now = [time.time()]
    monkeypatch.setattr(time, "time", lambda: now[0])
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    monkeypatch.setattr(loop.training.stop_handler, "_clock", time.time)
    Delaying(loop, saves=(1,), until=99)
    loop.ask(StopKind.STOP, 1)

    def train():
        for step in range(1, 9):
            loop.steps.on_step_begin(step)
            now[0] += 7
            loop.steps.on_step_end(step)
            loop.steps.on_safe_point(step)

    with pytest.raises(SystemExit, match="0"):
        train()
    assert loop.training.step == 4, "the limit is halfway from 7 s to 60 s"


@pytest.mark.parametrize(
    ("in_loop", "is_late", "is_saved", "stops_at_step"),
    [(True, False, False, True), (True, True, False, False), (True, True, True, True), (False, False, True, False)],
)
def test_a_stop_is_left_to_the_agent_outside_the_loop_or_without_a_save_in_time(
    loop, monkeypatch, in_loop, is_late, is_saved, stops_at_step
):
    Delaying(loop, saves=(1 if is_saved else 9,), until=99)
    loop.ask(StopKind.STOP, 1)
    loop.run(1)
    later = loop.training.stop_handler.delay_limit() + (1 if is_late else -1)
    monkeypatch.setattr(time, "time", lambda: later)
    loop.training.give_up_stop_if_late(in_loop=in_loop)
    assert loop.stops_at_step is stops_at_step


def test_the_next_saver_serves_a_stop_at_which_the_first_one_fails(loop):
    Recording(loop, "state", fails=True)
    Recording(loop, "program")
    loop.ask(StopKind.STOP, 1)
    with pytest.raises(SystemExit, match="0"):
        loop.run(1)
    assert loop.log == ["program saves 1", "stopped at 1, saved: True"]


def test_a_rank_whose_only_saver_fails_trains_on_and_no_longer_claims_to_stop_at_a_step(loop):
    assert not loop.stops_at_step
    Recording(loop, "state", fails=True)
    assert loop.stops_at_step
    loop.ask(StopKind.STOP, 1)
    loop.run(1, 2)
    assert (loop.log, loop.stops_at_step, loop.agent.read().completed_step) == ([], False, 2)


def test_a_request_that_a_callback_has_seen_early_is_still_served_at_the_safe_point(loop):
    state = Recording(loop, "state")
    loop.ask(StopKind.SAVE, 3)
    loop.run(2)
    loop.steps.on_step_end(4)  # two optimizers
    assert loop.training.pending_request() is StopKind.SAVE
    loop.steps.on_safe_point(4)
    loop.steps.on_safe_point(4)
    assert (loop.log, state.snapshots) == (["state saves 4"], [2, 4])


def test_the_last_step_ends_normally_in_spite_of_a_stop(loop):
    Recording(loop, "state")
    loop.ask(StopKind.STOP, 1)
    loop.steps.on_safe_point(1, last=True)
    assert (loop.log, loop.training.has_stopped) == ([], False)


def test_a_steps_time_includes_its_read_and_all_its_micro_batches(loop, monkeypatch):
    now = [100.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    for _ in range(3):
        loop.steps.on_step_begin(1)
        now[0] += 2
    loop.steps.on_step_end(1)
    assert loop.agent.read().step_s == 6
