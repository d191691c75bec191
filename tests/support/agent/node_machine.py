"""A node machine with two ranks, and the events that tests give it."""

from typing import Any

from zrun.agent.decisions import actions as a
from zrun.agent.decisions import events as e
from zrun.agent.decisions.node import NodeMachine
from zrun.core.diagnosis.failure import FailureKind
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.core.ipc.heartbeat_reader import HeartbeatState
from zrun.wire.order import End, Ending, JobOrder, LaunchPlan, Peer
from zrun.wire.report import Doing


def order(attempt: int, **more: Any) -> e.OrderReceived:
    plan = LaunchPlan(
        attempt=attempt, node_rank=0, nnodes=1, nproc=2, master_addr="m", master_port=0, peers=[Peer("a")]
    )
    return e.OrderReceived(JobOrder(run=plan, attempt=attempt, **more))


def ending(attempt: int, how: End, within_s: float = 10.0, collect: int = 0, *, keep: bool = False) -> e.OrderReceived:
    asked = Ending(how, within_s, "why", keep=keep)
    return e.OrderReceived(JobOrder(ending=asked, attempt=attempt, collect=collect))


def heartbeat(rank: int, **more: Any) -> HeartbeatState:
    values: dict[str, Any] = {
        "rank": rank,
        "attempt": 1,
        "pid": 100 + rank,
        "phase": Phase.STEP,
        "phase_name": "",
        "flags": Flag.STOPS_AT_STEP,
        "step": 3,
        "completed_step": 2,
        "progress_count": 1,
        "progress_at": 1.0,
        "phase_at": 1.0,
        "step_s": 0.1,
        "batch": None,
        "total_steps": 10,
        "acknowledged_request_number": 0,
        "collectives_entered": 0,
        "collectives_finished": 0,
        "coll_entered_at": 0.0,
        "coll_left_at": 0.0,
        "coll_bytes": 0,
        "coll_group": 0,
        "coll_op": "none",
        "watcher_ran_at": 0.0,
        "metrics": {},
    }
    return HeartbeatState(**{**values, **more})


def exited(rank: int, code: int | None = None, signal: str | None = None) -> e.RankExited:
    return e.RankExited(rank, 100 + rank, code, signal, 1000.0, [])


class Play:
    """A machine with two ranks; `self.now` moves by 0.1 s an event."""

    def __init__(self, *, setup: bool = False) -> None:
        self.machine = NodeMachine("toy", "a", e.SpecChanged(setup=setup, setup_s=None, exit_s=60.0))
        self.now = 10.0

    def say(self, *events: e.NodeEvent) -> list[a.NodeAction]:
        out: list[a.NodeAction] = []
        for event in events:
            self.now += 0.1
            out += self.machine.handle(event, self.now)
        return [
            action for action in out if not isinstance(action, a.LogTransition | a.LogSpareFailure | a.AppendRankLog)
        ]

    def running(self, attempt: int = 1) -> "Play":
        self.say(order(attempt), e.ShimReady([]), e.Launched([0, 1]), e.RankSeen(0, 100), e.RankSeen(1, 101))
        self.say(e.HeartbeatsRead({0: heartbeat(0), 1: heartbeat(1)}))
        assert self.doing == Doing.RUNNING
        return self

    def at(self, now: float) -> list[a.NodeAction]:
        self.now = now - 0.1
        return self.say(e.TimeUp())

    @property
    def doing(self) -> Doing:
        return self.machine.state.doing

    def kinds(self) -> list[FailureKind]:
        return [failure.kind for failure in self.machine.state.failures()]


def killed(out: list[a.NodeAction]) -> bool:
    return any(isinstance(action, a.KillAll) for action in out)
