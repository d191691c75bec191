"""When a wait in one of zrun's own exchanges proves a hang, and the healthy jobs that look alike."""

from dataclasses import dataclass, replace

import pytest

from zrun.core.ipc.group_position import GroupPosition
from zrun.core.ipc.heartbeat import AFTER_TRAINING, Phase
from zrun.core.ipc.meetings import MeetingPosition
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.decisions.hang.detector import HangDetector
from zrun.spec.job import Watchdog


@dataclass(frozen=True)
class Rank:
    """By default, it has left collective 100 and meeting 7, and sleeps."""

    flags: RowFlag = RowFlag.ALIVE
    channel: int = 0
    completed: int = 7
    group: int = 1
    sequence: int = 100
    op: str = "all_reduce"
    blocking: bool = False
    in_background: bool = False
    step: int = 20
    has_left: bool = False
    quiet_s: float = 12.0


MET = Rank(channel=4)
LEFT = replace(MET, has_left=True)
PENDING = Rank(RowFlag.IN_COLLECTIVE, sequence=101)
BLOCKED = replace(PENDING, blocking=True)
ON_DEVICE = Rank(RowFlag.DEVICE_STALLED, sequence=101)

HUNG = {
    "a blocking collective": [MET, BLOCKED],
    "the rank that has left gathers its metrics": [replace(BLOCKED, has_left=True), MET, MET],
    "different meetings": [LEFT, Rank(channel=6)],
    "DDP's next step": [LEFT, replace(PENDING, step=21)],
    "a collective on a device": [MET, ON_DEVICE],
}
NOT_PROVED = {
    "one slow meeting": [MET, MET],
    "a late rank": [LEFT, Rank(step=21)],
    "still leaving the last meeting": [MET, Rank(channel=6, completed=8)],
    "still leaving the meeting before a collective": [MET, replace(BLOCKED, completed=8)],
    "a slow collective that both have entered": [replace(MET, sequence=101), BLOCKED],
    "a group without the rank in the meeting": [MET, replace(BLOCKED, group=2), replace(BLOCKED, group=2)],
    "a forgotten group": [replace(MET, sequence=0), BLOCKED],
    "an asynchronous collective": [MET, replace(PENDING, step=21)],
    "an asynchronous collective in the last step": [LEFT, PENDING],
    "a slow end of the data": [LEFT, replace(PENDING, step=21, flags=RowFlag.IN_COLLECTIVE | RowFlag.IN_LOADER)],
    "a save in the background": [MET, replace(BLOCKED, in_background=True)],
    "a save in the background and a long kernel": [MET, replace(ON_DEVICE, in_background=True)],
    "a receive": [MET, replace(BLOCKED, op="recv")],
    "a device that lags its host": [replace(MET, flags=RowFlag.DEVICE_STALLED), ON_DEVICE],
    "a long kernel": [MET, replace(ON_DEVICE, sequence=100)],
    "a third rank may be saving": [MET, BLOCKED, Rank()],
    "a rank has just moved": [replace(MET, quiet_s=3.0), BLOCKED],
}


def find_proofs(ranks: list[Rank]) -> list[str]:
    """Return the kinds of hang that the detector proves, with each rank on a node of its own."""
    detector = HangDetector(Watchdog(step_s=2.0), attempt=1)
    detector.meeting_positions = {
        number: MeetingPosition(rank.completed, rank.channel, rank.in_background) for number, rank in enumerate(ranks)
    }
    rows = {}
    standings = {}
    for number, rank in enumerate(ranks):
        rows[number] = RankRow(
            rank=number,
            pid=1,
            step=rank.step,
            phase=Phase.OWN if rank.has_left else Phase.STEP,
            batch=None,
            progress_age_s=rank.quiet_s,
            phase_age_s=rank.quiet_s,
            step_s=0.1,
            collectives_entered=max(100, rank.sequence),
            coll_age_s=rank.quiet_s,
            coll_op=rank.op,
            cpu_cores_used=0.0,
            state="S",
            flags=rank.flags | RowFlag.ALIVE | RowFlag.RECORDER,
            is_in_meeting=bool(rank.channel),
        )
        inside = RowFlag.IN_COLLECTIVE in rank.flags
        on_device = RowFlag.DEVICE_STALLED in rank.flags
        standings[number] = [GroupPosition(rank.group, rank.sequence, rank.op, 4, inside, rank.blocking, on_device)]

    phases = {number: AFTER_TRAINING for number, rank in enumerate(ranks) if rank.has_left}
    detector.check_ranks(rows, 1000.0, {}, {number: str(number) for number in rows}, 0, phases, standings)
    return [detector.active_suspicion.kind] if detector.active_suspicion and detector.active_suspicion.provable else []


@pytest.mark.parametrize("name", HUNG)
def test_ranks_that_wait_for_each_other_are_proved_to_hang(name):
    assert find_proofs(HUNG[name]) == ["mismatched"]


@pytest.mark.parametrize("name", NOT_PROVED)
def test_a_wait_that_may_end_is_no_proof(name):
    assert find_proofs(NOT_PROVED[name]) == []
