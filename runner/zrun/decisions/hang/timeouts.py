"""Per-phase progress timeouts, either set in job.yaml or learned from the job's own timings.

Exceeding a learned timeout only raises a suspicion. The attempt ends after a further wait; see deadline.py.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import Final

from zrun.core.ipc.heartbeat import AFTER_TRAINING, Phase
from zrun.spec.job import Watchdog

FACTOR: Final = 5.0
"""A learned timeout is this multiple of the recent maximum."""
CEILING_S: Final = 600.0
"""The cap on a learned step timeout, unless the steps themselves come close to it."""
WARM_UP: Final = 3
"""The number of initial steps that are atypical because they compile, allocate and fill caches."""
WARM_FLOOR_S: Final = 8.0
"""The minimum step timeout when it is based only on an earlier attempt or on the completed warm-up."""
FIRST_FLOOR_S: Final = 30.0
"""The minimum timeout for warm-up steps in a job's first attempt, which may recompile."""
UNSEEN_S: Final = 1800.0
"""The automatic timeout of a phase that this job has not completed yet."""
PHASE_FLOOR_S: Final = 60.0
"""The minimum learned timeout for phases other than steps."""
EXIT_S: Final = 60.0
"""The automatic timeout after the script's last line."""
_CUSTOM_PREFIX: Final = "own:"
"""Precedes the name of a custom phase in `phases_s`, to keep it apart from the built-in phases."""
_PAUSE_PREFIX: Final = "pause:"
_IDLE_PAUSE_PREFIX: Final = "idle-pause:"
"""These precede a phase's name in `phases_s` for its longest completed pause, and its longest that was not all work."""
_RECENT_STEPS: Final = 256
"""The number of step samples retained; about one is taken per second."""
_RECENT_PAUSES: Final = 8


@dataclass(frozen=True, slots=True)
class LearnedTimings:
    """Timings in seconds that one attempt passes to the next; 0.0 means not observed."""

    step_s: float = 0.0
    """The longest recent step after the warm-up."""
    warm_s: float = 0.0
    """The longest warm-up step other than the first."""
    phases_s: dict[str, float] = field(default_factory=dict)
    """The longest completed duration of each phase other than steps, by name."""
    pauses_s: tuple[float, ...] = ()
    """The durations of suspected hangs that resolved without intervention."""


@dataclass(frozen=True, slots=True)
class Limit:
    name: str
    seconds: float
    source: str
    """Where the value comes from, for display. timeout_conflicts.py tests its prefix."""
    is_set: bool = False
    """The user has chosen it."""


class Limits:
    """The timeouts of one attempt, updated as it runs.

    The hang detector records each step, phase and false alarm, and asks `of` for a phase's timeout. A value from the
    job file comes first. Otherwise the timeout is a multiple of the longest recorded duration. Until the warm-up is
    over, that comes from the previous attempt's `learned_timings`, or from the first steps.

    If the slowest recent step took 4 s, for example, the step timeout is 20 s. After a step of 200 s it is capped at
    600 s, and after one of 500 s it is 750 s, because it always leaves half a step to spare.
    """

    def __init__(self, watchdog: Watchdog, learned: LearnedTimings | None = None) -> None:
        previous = learned or LearnedTimings()
        self._watchdog = watchdog

        # The previous attempt's longest ordinary step and longest warm-up step.
        self._previous_step_s = previous.step_s
        self._previous_warm_s = previous.warm_s

        # This attempt's durations: of step 1, of the longest other warm-up step, and of recent ordinary steps.
        self._first_s = self._warm_s = 0.0
        self._steps: deque[float] = deque(maxlen=_RECENT_STEPS)

        # These accumulate over all attempts.
        self._phases = dict(previous.phases_s)
        self._pauses = list(previous.pauses_s)

    def record_step(self, seconds: float, index: int) -> None:
        """Record a step's duration on its slowest rank. `index` counts from 1 within this attempt."""
        if index > WARM_UP:
            self._steps.append(seconds)
        elif index > 1:
            self._warm_s = max(self._warm_s, seconds)
        else:
            self._first_s = max(self._first_s, seconds)

    def record_phase(self, phase: Phase, seconds: float, own: str = "") -> None:
        """Record the duration of a completed phase other than a step. `own` names a custom phase."""
        # The time after the training loop is not learned. A final save splits it in two, and a short part before the
        # save would give too short a timeout for the part after it.
        if own == AFTER_TRAINING:
            return
        name = _key(phase, own)
        self._phases[name] = max(self._phases.get(name, 0.0), seconds)

    def record_pause(self, seconds: float) -> None:
        """Record the duration of a suspected hang that resolved without intervention."""
        self._pauses = [*self._pauses, seconds][-_RECENT_PAUSES:]

    def record_completed_pause(self, phase: Phase, own: str, seconds: float, *, was_idle: bool) -> None:
        """Record a stall that has ended by itself in this phase, whether or not it was suspected."""
        prefixes = (_PAUSE_PREFIX, _IDLE_PAUSE_PREFIX) if was_idle else (_PAUSE_PREFIX,)
        for prefix in prefixes:
            name = prefix + _key(phase, own)
            self._phases[name] = max(self._phases.get(name, 0.0), seconds)

    def longest_pause_s(self, phase: Phase, own: str, *, idle_only: bool = False) -> float:
        return self._phases.get((_IDLE_PAUSE_PREFIX if idle_only else _PAUSE_PREFIX) + _key(phase, own), 0.0)

    def learned_timings(self) -> LearnedTimings:
        """Return the timings to pass to the next attempt."""
        return LearnedTimings(
            self._slowest_recent_step_s(),
            max(self._warm_s, self._previous_warm_s),
            dict(self._phases),
            tuple(self._pauses),
        )

    def of(self, phase: Phase, warm: bool = False, own: str = "") -> Limit:
        """Return a phase's timeout. `warm` means that the rank is in a warm-up step; `own` names a custom phase."""
        watchdog = self._watchdog

        match phase:
            case Phase.BOOT | Phase.SETUP:
                return self._configured_limit("setup", watchdog.setup_s)
            case Phase.FIRST_STEP:
                return self._configured_limit("first_step", watchdog.first_step_s)
            case Phase.STEP:
                return self._step_limit(warm)
            case Phase.SAVE | Phase.EVAL:
                name, seconds = ("save", watchdog.save_s) if phase is Phase.SAVE else ("eval", watchdog.eval_s)
                if seconds is None:
                    return self._learned_phase_limit(phase, name)
                return self._configured_limit(name, seconds)
            case Phase.EXIT | Phase.DONE:
                why = "then a suspect, which is killed after 10 min without work"
                return self._configured_limit("exit", watchdog.exit_s, EXIT_S, why)
            case Phase.OWN:
                if own in watchdog.phases_s:
                    return Limit(own, watchdog.phases_s[own], "watchdog.phases", is_set=True)
                return self._learned_phase_limit(phase, own or "own phases", own)

    def list_timeouts(self) -> list[Limit]:
        """Return all current timeouts, for display."""
        rows = [
            self.of(phase) for phase in (Phase.SETUP, Phase.FIRST_STEP, Phase.STEP, Phase.EVAL, Phase.SAVE, Phase.EXIT)
        ]
        configured_s = self._watchdog.phases_s
        learned_names = sorted(
            {name.removeprefix(_CUSTOM_PREFIX) for name in self._phases if name.startswith(_CUSTOM_PREFIX)}
            - {*configured_s, ""}
        )
        rows += [Limit(name, seconds, "watchdog.phases") for name, seconds in configured_s.items()]
        # The last row, which has no phase name, stands for the custom phases that have not been seen yet.
        return rows + [self.of(Phase.OWN, own=name) for name in learned_names] + [self.of(Phase.OWN)]

    def _configured_limit(
        self, name: str, seconds: float | None, automatic_s: float = UNSEEN_S, why: str = "fixed for this phase"
    ) -> Limit:
        if seconds is None:
            return Limit(name, automatic_s, f"auto: {why}")
        return Limit(name, seconds, f"watchdog.{name}", is_set=self._watchdog.is_set(name))

    def _slowest_recent_step_s(self) -> float:
        return max(self._steps, default=self._previous_step_s)

    def _step_limit(self, is_warming_up: bool) -> Limit:
        watchdog = self._watchdog
        if watchdog.step_s is not None:
            return Limit("step", watchdog.step_s, "watchdog.step", is_set=True)

        floor = max(watchdog.min_step_s, self._pause_floor())
        if is_warming_up or not self._steps:
            return self._early_step_limit(floor, is_warming_up)

        slowest = self._slowest_recent_step_s()
        seconds = _scale_and_clamp(slowest, floor)
        # The three results differ only in their explanation of which bound has decided.
        if seconds == watchdog.min_step_s:
            source = f"watchdog.min_step; recent steps took at most {format_seconds(slowest)}"
            return Limit("step", seconds, source, is_set=watchdog.is_set("min_step"))
        if seconds == floor:
            return Limit("step", seconds, "learned: the job has recovered from pauses of this length")
        return Limit(
            "step", seconds, f"learned: {seconds / slowest:.3g} x the slowest recent step of {format_seconds(slowest)}"
        )

    def _early_step_limit(self, floor: float, is_warming_up: bool) -> Limit:
        """Return the step timeout before this attempt has typical timings, capped at `first_step`."""
        ceiling = self._configured_limit("first_step", self._watchdog.first_step_s).seconds
        if self._previous_step_s:
            slowest = max(self._previous_step_s, self._previous_warm_s)
            early_floor = WARM_FLOOR_S
            source = "an earlier attempt"
        elif self._first_s or self._warm_s:
            # Step 1 is usually by far the slowest, so it counts only while the warm-up lasts.
            slowest = max(self._first_s, self._warm_s) if is_warming_up else self._warm_s
            source = "the first steps"
            early_floor = FIRST_FLOOR_S if is_warming_up else WARM_FLOOR_S
        else:
            return Limit("step", ceiling, f"same as first_step until {WARM_UP} steps have completed")
        return Limit("step", min(ceiling, _scale_and_clamp(slowest, max(floor, early_floor))), f"learned from {source}")

    def _pause_floor(self) -> float:
        """Return a minimum timeout that covers recurring pauses. A single pause may be a fluke and is ignored."""
        return 1.25 * max(self._pauses) if len(self._pauses) > 1 else 0.0

    def _learned_phase_limit(self, phase: Phase, name: str, own: str = "") -> Limit:
        """Return the learned timeout of a phase other than a step."""
        longest_s = self._phases.get(_key(phase, own))
        if longest_s is None:
            return Limit(name, UNSEEN_S, "auto: not seen yet in this job")
        return Limit(
            name,
            max(PHASE_FLOOR_S, FACTOR * longest_s),
            f"learned: {FACTOR:g} x the longest of {format_seconds(longest_s)}",
        )


def _key(phase: Phase, own: str) -> str:
    return _CUSTOM_PREFIX + own if phase is Phase.OWN else phase.label


def format_seconds(seconds: float) -> str:
    return f"{round(seconds, 3 if seconds < 10 else 1):g} s"


def _scale_and_clamp(slowest: float, floor: float) -> float:
    """Return FACTOR times `slowest`, clamped to the floor and ceiling but at least 1.5 times `slowest`."""
    return max(floor, min(FACTOR * slowest, CEILING_S), 1.5 * slowest)
