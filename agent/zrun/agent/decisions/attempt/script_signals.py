"""Records what a script has done to the ranks that it has started itself, as with mp.spawn.

A rank that the script has ended or paused on purpose has neither failed nor hung. Linux does not tell who sent a
signal, so each SpawnedGroup keeps this evidence.
"""

from dataclasses import dataclass, field
from typing import Final

from zrun.agent.decisions.rank import WorkerRecord

_COMMAND_S: Final = 2.0
"""A subprocess of the script, such as `pkill`, still counts as running for this long after it was last seen."""
_STOPS_WITHIN_S: Final = 1.0
"""A rank may still write heartbeats for this long after the script has paused it."""
ENDING_SIGNALS: Final = frozenset({"SIGTERM", "SIGKILL", "SIGINT"})
_PAUSING_SIGNALS: Final = frozenset({"SIGSTOP", "SIGTSTP"})


@dataclass(slots=True)
class ScriptSignals:
    """The signals that zrun has seen the script send, as with `os.kill`."""

    ending_signals: set[str] = field(default_factory=set)
    """Those of ENDING_SIGNALS that it has sent to a child. If there are any, it is ending the group."""
    other_signals: set[str] = field(default_factory=set)
    """Those that it has sent to a child as a message, such as SIGUSR1, or to several processes at once."""
    self_senders: set[int] = field(default_factory=set)
    """The ranks that have sent a signal to themselves."""
    paused_at: dict[int, float] = field(default_factory=dict)
    """When the script paused each rank. The entry goes when the script lets the rank continue."""

    def record(
        self, name: str, pid: int, member: WorkerRecord | None, children: list[WorkerRecord], now: float
    ) -> None:
        """Record a signal to `pid`, where 0 stands for several processes. `member` is the sender, if that is a rank."""
        receivers = [child.rank for child in children if pid in (0, child.pid)]

        if name in _PAUSING_SIGNALS:
            self.paused_at.update(dict.fromkeys(receivers, now))
        elif name == "SIGCONT":
            for rank in receivers:
                self.paused_at.pop(rank, None)
        elif member is not None and pid == member.pid:
            self.self_senders.add(member.rank)
        elif pid in (child.pid for child in children):
            signals = self.ending_signals if name in ENDING_SIGNALS else self.other_signals
            signals.add(name)
        elif not pid:  # the children may or may not be among the receivers
            self.other_signals.add(name)

    def explain_death_by(self, name: str) -> bool:
        """Whether the script has probably caused a child's death by this signal.

        Suppose that the script sends SIGTERM to rank 1. Deaths by SIGTERM are then its doing. So is a SIGABRT of rank
        2, which may crash on losing its peer. But SIGKILL is never such a crash, so it must have come from outside.
        """
        was_sent = name in self.ending_signals | self.other_signals
        return was_sent or (bool(self.ending_signals) and name != "SIGKILL")

    def is_paused(self, member: WorkerRecord) -> bool:
        """Whether the script has paused the rank. A later heartbeat shows that zrun has missed a SIGCONT."""
        if member.rank not in self.paused_at:
            return False
        return (
            member.heartbeat is None or member.heartbeat.watcher_ran_at < self.paused_at[member.rank] + _STOPS_WITHIN_S
        )


@dataclass(slots=True)
class ScriptCommands:
    """When the script has run a *command*, which is a subprocess as in `os.system("pkill -f worker")`.

    zrun does not see a command's signals, so a rank that is killed while one runs may have been ended on purpose.
    """

    awaited_unix: float | None = None
    """When the script started its last command, if it waits for that command's end. Otherwise None."""
    since_unix: float = 0.0
    until_unix: float = 0.0
    """The latest period in which commands of the script are known to have run."""

    def record(self, unix: float) -> None:
        """Note that a command runs at this time, which extends the latest period of commands or begins a new one."""
        if unix >= self.until_unix + _COMMAND_S:
            self.since_unix = unix
        self.until_unix = max(unix, self.until_unix)

    def may_run_at(self, unix: float) -> bool:
        return self.since_unix <= unix < self.until_unix + _COMMAND_S
