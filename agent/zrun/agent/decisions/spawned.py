"""Judges the process groups that a script forms from its own child processes, as with mp.spawn.

The script stays the process that the agent starts, signals and waits for. A group only takes its place in the reports.
The script is the parent of these ranks, and may expect their errors and exits, or cause them. So only three things
make a group fail:

- a rank is killed during the training, and not by the script;
- the script fails just after a rank has;
- a rank has failed, the others wait for it, and the script only waits for them.

A group's *members* are its ranks, and its *children* the members other than the script itself.
"""

from dataclasses import dataclass, field
from typing import Final

from zrun.agent.decisions.attempt.script_signals import ENDING_SIGNALS, ScriptCommands, ScriptSignals
from zrun.agent.decisions.rank import WorkerRecord, ended_by_us
from zrun.core.ipc.events import RankEvent, RankEventKind
from zrun.core.ipc.group_position import POINT_TO_POINT
from zrun.core.ipc.heartbeat import Flag

AFTERMATH_S: Final = 5.0
"""For this long after its end, a group stays in the reports, and can explain a failure of the script."""
STRANDED_S: Final = 30.0
"""How long the other ranks must wait for a failed one before the group fails."""
_OWN_SIGNALS: Final = frozenset({"SIGABRT", "SIGALRM", "SIGINT"})
"""A process usually brings these on itself, so they count as its errors."""


@dataclass(slots=True)
class SpawnedGroup:
    """The processes that have met at one rendezvous. `script` is among the `members` if it is their rank 0.

    `apply_event` records the signals and commands with which the script may have ended or paused a member. From them,
    `record_exit` tells a kill from outside apart from the script's own doing. The other methods answer whether the
    group hangs or has failed.
    """

    number: int
    rendezvous: str
    size: int
    script: WorkerRecord
    script_step: int
    """The script's own last step when the group began."""
    members: dict[int, WorkerRecord] = field(default_factory=dict)
    departed_ranks: set[int] = field(default_factory=set)
    """The ranks that have destroyed the group."""

    # Evidence of who has ended or paused a member
    signals: ScriptSignals = field(default_factory=ScriptSignals)
    """What the script has sent. Any of its `ending_signals`, such as SIGTERM to a child, means that the group ends."""
    commands: ScriptCommands = field(default_factory=ScriptCommands)
    """When the script has run a subprocess, which may have been `pkill`."""
    killed_ranks: set[int] = field(default_factory=set)
    """The ranks that have died of a signal that the script has not sent."""
    killed_during_command: set[int] = field(default_factory=set)
    """The ranks that a command of the script may have killed."""

    # Conclusions, which exits/group_failures.py sets
    has_failed: bool = False
    """Whether the members' failures, and not the script's, explain the end of the attempt."""
    has_successor: bool = False
    """A later group is running, such as an evaluation's. The script may be waiting for that one."""

    @property
    def is_complete(self) -> bool:
        return len(self.members) == self.size

    @property
    def children(self) -> list[WorkerRecord]:
        return [member for member in self.members.values() if member is not self.script]

    @property
    def includes_script(self) -> bool:
        return self.members.get(0) is self.script

    @property
    def active_members(self) -> list[WorkerRecord]:
        """The members that are still in the group."""
        return [member for member in self.members.values() if member.alive and member.rank not in self.departed_ranks]

    @property
    def has_trained(self) -> bool:
        return any(map(last_step, self.members.values()))

    @property
    def ended_at(self) -> float | None:
        """When the last child exited, or None until then."""
        if not self.children or any(child.alive for child in self.children):
            return None
        return max(child.ended_at or 0.0 for child in self.children)

    def has_slot_for(self, rendezvous: str, size: int, rank: int) -> bool:
        """Whether a process that joins with these values fills a free place in this group."""
        is_same = (rendezvous, size) == (self.rendezvous, self.size)
        return is_same and rank not in self.members and self.ended_at is None

    def has_expired(self, now: float) -> bool:
        """Whether the script has gone on to other work, so that the group can be forgotten."""
        if self.has_failed or not self.script.alive or Flag.FINISHED in self.script.flags:
            return False  # the attempt is ending, and its report needs the group
        # A printed step may be that of the group's own work.
        is_printed = self.script.heartbeat is not None and self.script.heartbeat.is_step_printed
        if not self.includes_script and not is_printed and last_step(self.script) > self.script_step:
            return True  # the script now trains by itself
        if self.includes_script and _is_waiting(self.script):
            return False  # the script may be waiting for a member that has exited
        return self.ended_at is not None and now >= self.ended_at + AFTERMATH_S

    def apply_event(self, sender: WorkerRecord, note: RankEvent, now: float) -> None:
        """Record an event of the script or of a rank."""
        is_member = self.members.get(sender.rank) is sender
        match note.get("kind"):
            case RankEventKind.LEFT_GROUP if is_member:
                self.departed_ranks.add(sender.rank)
            case RankEventKind.COMMAND_STARTED if self.is_complete:
                self.commands.record(note["at"])
                self.commands.awaited_unix = note["at"] if note.get("waits") else None
            case RankEventKind.SIGNAL_SENT:
                self.signals.record(note["name"], note["pid"], sender if is_member else None, self.children, now)

    def record_exit(self, child: WorkerRecord) -> None:
        """Add a child that has died of a signal to `killed_ranks`, unless zrun or the script probably caused that."""
        if self.members.get(child.rank) is not child:
            return  # it is no member of this group
        if child.signal is None:
            return  # it has exited by itself
        if ended_by_us(child) or self.signals.explain_death_by(child.signal):
            return  # zrun has ended it, or the script has

        if Flag.FINISHED not in child.flags:  # a kill after its work is done loses nothing
            self.killed_ranks.add(child.rank)
        # A command such as `pkill` may have sent the signal, unless the kernel's OOM killer is known to have.
        if child.signal in ENDING_SIGNALS and self.commands.may_run_at(child.ended_unix) and not child.oom:
            self.killed_during_command.add(child.rank)

    # Hangs

    @property
    def is_idle(self) -> bool:
        """Whether standing still is no hang, because the ranks may be waiting for work or for their end."""
        return not self._is_expected_to_progress()

    @property
    def is_halted(self) -> bool:
        """Whether the script has ended or paused a rank, or all have left."""
        active = self.active_members
        return bool(self.signals.ending_signals) or not active or any(map(self.signals.is_paused, active))

    def _is_expected_to_progress(self) -> bool:
        if self.is_halted:
            return False
        active = self.active_members
        if len(active) == self.size and all(map(_is_in_collective, active)):
            return True  # the ranks wait only for each other

        have_all_trained = all(map(last_step, self.members.values()))
        if not have_all_trained:
            # A rank without a step may be a server, which can rest unless the script's own training waits for it.
            return self.includes_script and bool(last_step(self.script)) and _is_waiting(self.script)
        if self.includes_script or (self._holds_up_script and not self.has_successor):
            return True  # the script cannot go on until this group does

        # The script is busy elsewhere, so the ranks may be waiting for its next task. Progress is expected only if
        # all are still in the group, and one of them is waiting for a peer or for its loader.
        is_any_blocked = any(_is_waiting(member) or Flag.IN_LOADER in member.flags for member in active)
        return len(active) >= self.size and is_any_blocked

    @property
    def _holds_up_script(self) -> bool:
        """Whether the script cannot go on without this group: it is a member, or waits for its children."""
        return self.includes_script or Flag.AWAITS_CHILDREN in self.script.flags

    # Faults

    def was_killed_in_training(self, child: WorkerRecord) -> bool:
        """Whether a signal that the script did not intend has killed this rank while it trained in the group."""
        if not self.has_trained:
            return False  # a group without steps, such as an evaluation's, is left to the script
        if child.rank not in self.killed_ranks:
            return False
        if child.rank in self.departed_ranks:
            return False  # it had already called destroy_process_group
        if child.signal in _OWN_SIGNALS or child.error_report is not None:
            return False  # it has died of its own error, which the script may expect
        if child.rank in self.killed_during_command:
            return False  # the script may have run `pkill`
        if child.rank in self.signals.self_senders:
            # A rank may kill itself at its end, to skip a teardown that hangs. Then no other rank reports an error.
            return any(member.error_report is not None for member in self.members.values())
        return True

    def is_accountable(self, member: WorkerRecord) -> bool:
        """Whether to consider this member in the search for the cause of the group's failure.

        This leaves out a child that has died without an error or an exit code, as when the script has killed it.
        Such a child still counts if zrun has ended it, or if it is in `killed_ranks`, as after an OOM kill.
        """
        if member is self.script or member.alive or member.error_report is not None or ended_by_us(member):
            return True
        return member.exit_code is not None or member.rank in self.killed_ranks

    @property
    def failed_children(self) -> list[WorkerRecord]:
        """The children that have raised or were killed. An exit status alone may be a message to the script."""
        return [child for child in self.children if has_raised(child) or child.rank in self.killed_ranks]

    def is_stranded(self, now: float) -> bool:
        """Whether the script is stuck behind ranks that wait for a failed one. NCCL does not notice a lost peer."""
        if self.signals.ending_signals:
            return False  # the script is already ending the group
        if not self._holds_up_script:
            return False  # the script is not blocked, and may deal with the failure itself
        are_survivors_waiting = bool(self.active_members) and all(map(_is_waiting, self.active_members))
        if not are_survivors_waiting:
            return False

        # Unlike in `failed_children`, an exit status counts here, because the other ranks evidently did not expect it.
        failed = [
            child for child in self.children if child.error_report or child.exit_code or child.rank in self.killed_ranks
        ]
        if not failed:
            return False

        # The wait counts from the last failure or the last entry into a collective, whichever is later.
        times = [child.raised_at or child.ended_at or now for child in failed]
        times += [member.heartbeat.coll_entered_at for member in self.active_members if member.heartbeat is not None]
        return now >= max(times) + STRANDED_S


def choose_group(groups: list[SpawnedGroup]) -> SpawnedGroup | None:
    """Return the group to report: one that has failed, or else the oldest that is training, or else the newest."""
    complete = [group for group in groups if group.is_complete]
    failed = [group for group in complete if group.has_failed]
    training = [group for group in complete if group.has_trained and group.active_members and group.ended_at is None]
    return next(iter([*failed, *training, *reversed(complete)]), None)


def last_step(worker: WorkerRecord) -> int:
    return worker.heartbeat.completed_step if worker.heartbeat is not None else 0


def has_raised(worker: WorkerRecord) -> bool:
    """Whether the rank has reported an exception that came before any signal from zrun."""
    report = worker.error_report
    if report is None or not report.get("exception"):
        return False
    return worker.signalled_unix is None or report["at"] <= worker.signalled_unix


def _is_in_collective(worker: WorkerRecord) -> bool:
    """Like `_is_waiting`, but without sends and receives: a rank that serves requests may wait in `recv` for ever."""
    return worker.heartbeat is not None and worker.heartbeat.coll_op not in POINT_TO_POINT and _is_waiting(worker)


def _is_waiting(worker: WorkerRecord) -> bool:
    """Whether the rank is in a collective, a send or a receive, or its GPU has stalled, as it does in one of those."""
    heartbeat = worker.heartbeat
    return heartbeat is not None and heartbeat.may_wait_in_collective
