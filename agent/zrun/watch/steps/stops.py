"""The rank's side of the protocol that stops or saves all ranks at one step, without collectives.

The agent proposes a step, and confirms it once every rank has acknowledged. A rank acknowledges a step that it has not
passed, and waits at its end for the confirmation. Every rank therefore acts at the confirmed step.

Say that step 10 is proposed while rank 0 is in step 10 and rank 1 in step 11. Rank 0 acknowledges, and waits at the end
of its step. Rank 1 cannot, so a later step is proposed, and rank 0 trains on to that one.

Requests arrive in the *control block*, the part of the heartbeat block that the agent writes. Their kind is SAVE (save
and go on), STOP (save and exit) or END (the agent is about to end the rank with SIGTERM).
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag, StopKind
from zrun.core.ipc.heartbeat_writer import StopRequest
from zrun.watch.rank import script_handlers
from zrun.watch.rank.context import RankContext

_POLL_S: Final = 0.02
_DEFAULT_WAIT_S: Final = 30.0
"""How long a request without a deadline is waited for."""


@dataclass(frozen=True, slots=True)
class StopNotice:
    """A requested stop.

    Attributes:
        deadline: The Unix time at which the remaining ranks are terminated.
        why: The reason, such as who requested the stop or which node is leaving.

    """

    deadline: float
    why: str


class StopHandler:
    """Answers stop and save requests. `clock` must return Unix time, like the deadline in the control block."""

    def __init__(self, rank: RankContext, clock: Callable[[], float] = time.time) -> None:
        self._rank = rank
        self._clock = clock
        self._handled_sequence = 0
        """The sequence number of the last request that this rank has served or given up on."""
        self._delay_limit: float | None = None

    def requested(self) -> bool:
        """Return whether a stop has been requested."""
        request = self._rank.stop_request()
        return request is not None and request.kind in (StopKind.STOP, StopKind.END)

    def notice(self) -> StopNotice | None:
        """Return the requested stop, or None."""
        request = self._rank.stop_request()
        heartbeat = self._rank.heartbeat
        if request is None or heartbeat is None or request.kind not in (StopKind.STOP, StopKind.END):
            return None
        return StopNotice(request.deadline, heartbeat.read_stop_reason())

    def halfway(self) -> float:
        """Return the Unix time halfway between now and the stop deadline."""
        now = self._clock()
        notice = self.notice()
        deadline = notice.deadline if notice is not None and notice.deadline else now + _DEFAULT_WAIT_S
        return (now + deadline) / 2

    def delay_limit(self) -> float:
        """Return the Unix time until which the requested stop may be delayed: `halfway`, as of the first call."""
        self._delay_limit = self._delay_limit or self.halfway()
        return self._delay_limit

    def on_step_start(self, step: int) -> None:
        """Acknowledge a request for this step or a later one. Call after publishing `step` in the heartbeat."""
        # Hold back the script's own signal handlers, so that zrun can save before they run. See `leave`.
        script_handlers.hold_handler(self._rank)
        request = self._rank.stop_request()
        if request is not None and step <= request.step:
            self._acknowledge(request)

    def on_step_end(self, step: int) -> StopKind:
        """Return the action that all ranks take after `step`, waiting for the confirmation if necessary."""
        request = self._rank.stop_request()
        give_up_at = 0.0
        # The loop also ends when the agent withdraws the request, or moves it to a later step.
        while request is not None and request.step == step and request.sequence != self._handled_sequence:
            if request.confirmed:
                self._handled_sequence = request.sequence
                return request.kind

            self._acknowledge(request)
            # The limit is set in the first round, so that a lost agent cannot hold up the training forever.
            give_up_at = give_up_at or (request.deadline or self._clock() + _DEFAULT_WAIT_S)
            if self._clock() >= give_up_at:
                self._handled_sequence = request.sequence
                self._rank.warn(f"the stop at step {step} was not confirmed in time; training continues")
                break
            time.sleep(_POLL_S)
            request = self._rank.stop_request() or self._read_again()
        return StopKind.NONE

    def on_steps_end(self, first: int, last: int) -> StopKind:
        """Like `on_step_end`, for a request that names any step from `first` to `last`."""
        for step in range(first, last + 1):
            if (action := self.on_step_end(step)) is not StopKind.NONE:
                return action
        return StopKind.NONE

    def script_handles_stop(self) -> bool:
        """Return whether the script has a handler for the signal that caused the requested stop."""
        return bool(script_handlers.awaited_signal(self._rank))

    def report_stop(self, step: int, *, saved: bool) -> None:
        """Tell the agent that this rank stops after `step`."""
        self._rank.note(RankEventKind.STOPPED_AT, step=step, saved=saved)

    def leave(self, *, has_handler: bool) -> None:
        """End the training after a stop, normally by exiting.

        `has_handler` says that the script, on any rank, handles the signal that caused the stop. Then this method runs
        this rank's handler, if it has one, and returns: the script ends in its own way.

        Raises:
            SystemExit: With code 0.
            KeyboardInterrupt: After Ctrl-C, unless the script has set a handler of its own.

        """
        if not has_handler:
            self._rank.raise_flag(Flag.STOPPED_SAFE)
            raise SystemExit(0)
        script_handlers.leave_exit_to_script(self._rank)

    def _read_again(self) -> StopRequest | None:
        """Read the request again, because the control block appears empty while the agent writes it."""
        time.sleep(_POLL_S)
        return self._rank.stop_request()

    def _acknowledge(self, request: StopRequest) -> None:
        if self._rank.heartbeat is not None:
            self._rank.heartbeat.acknowledge(request.sequence)
