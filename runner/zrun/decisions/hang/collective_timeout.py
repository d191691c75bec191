"""Decides how long a rank may wait in a collective, which `watchdog.collective` sets.

By default, that is the timeout that the script would have under torchrun. A rank may be waiting for another whose phase
is allowed to take longer, such as a save, so `wait_limit` extends the wait to match. torch's own timeout must not fire
first, so `longest_wait_s` says how much time it has to leave.
"""

from typing import Final

from zrun.decisions.hang.timeouts import UNSEEN_S, Limit
from zrun.spec.job import Watchdog

DEFAULT_S: Final = 1800.0
"""Used until the script creates a process group: torch's default for every backend but NCCL."""
_LONGEST_LEARNED_S: Final = 2 * UNSEEN_S
"""A learned phase limit extends a wait up to this long: twice the limit of a phase not seen yet."""


def collective_limit(watchdog: Watchdog, groups_s: float = 0.0) -> Limit:
    """Return the basic limit on a wait in a collective.

    `groups_s` is the longest timeout that the script's process groups would have under torchrun, or 0 if unknown.
    """
    if watchdog.collective_s is not None:
        return Limit("collective", watchdog.collective_s, "watchdog.collective", is_set=True)
    if groups_s > 0:
        return Limit("collective", groups_s, "auto: the timeout of the script's process groups")
    return Limit("collective", DEFAULT_S, "auto: until the script creates a process group")


def wait_limit(watchdog: Watchdog, collective: Limit, phase: Limit) -> Limit:
    """Return the limit on a wait for a rank whose phase has the limit `phase`. It is at least `collective`.

    With a collective limit of 10 min and `eval: 2h`, the other ranks may wait two hours for rank 0's evaluation.
    """
    # torch's timeout was fixed at the start, from `longest_wait_s`. A limit that was learned since must stay within it.
    seconds = min(phase.seconds, _longest_phase_s(watchdog))
    source = phase.source
    # A patience gives the late rank more time, so the others wait for that too, unless the user has limited the wait.
    if watchdog.collective_s is None and watchdog.patience_s is not None:
        seconds += watchdog.patience_s
        source += ", plus watchdog.patience"
    return Limit(phase.name, seconds, source) if seconds > collective.seconds else collective


def longest_wait_s(watchdog: Watchdog) -> float | None:
    """The longest wait that the job file can allow; None if zrun never ends a hang."""
    if not watchdog.enabled or watchdog.on_hang == "notify":
        return None
    return max(watchdog.collective_s or 0.0, _longest_phase_s(watchdog) + (watchdog.patience_s or 0.0))


def _longest_phase_s(watchdog: Watchdog) -> float:
    """Return the longest limit of any phase that counts for a wait, whether the job file sets it or it is learned."""
    step_limits = (watchdog.first_step_s, watchdog.step_s, watchdog.min_step_s)
    other_limits = (watchdog.setup_s, watchdog.eval_s, watchdog.save_s, watchdog.exit_s, *watchdog.phases_s.values())
    return max(_LONGEST_LEARNED_S, *(seconds or 0.0 for seconds in (*step_limits, *other_limits)))
