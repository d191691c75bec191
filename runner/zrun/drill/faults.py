"""Defines the faults with which `zrun drill` tests a job, parses `kind:rank=R,step=N`, and chooses ranks and steps.

A rank injects most faults itself (`zrun.restart.drill.fault_injection`). The drill's own process injects those that are
marked `is_external` (`zrun.drill.external_faults`).
"""

import difflib
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from zrun.core.errors import UsageError
from zrun.core.ipc.injected_faults import InjectedFault

NONE: Final = "none"
"""Requests two undisturbed runs, to check that the script is deterministic."""
_OPTION: Final = re.compile(r"(rank|step)=(\d{1,9})")


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of fault that the user can ask for."""

    name: str
    incident_classes: tuple[str, ...] = ()
    """The classes of incident that count as a correct detection. Empty if no incident is required."""
    is_external: bool = False
    """The drill's own process injects the fault, and not a rank."""
    of_a_rank: bool = True
    """The fault hits one rank, and so takes `rank=`."""


KINDS: Final = {
    kind.name: kind
    for kind in (
        # A rank crashes.
        Kind("kill", ("crash",)),
        Kind("exit", ("crash",)),
        Kind("raise", ("crash",)),
        # A rank sleeps, loops forever, or gets SIGSTOP.
        Kind("hang", ("hang",)),
        Kind("spin", ("hang",)),
        Kind("stop", ("hang",)),
        # Memory, storage or data fail, or a rank slows down. `poison` makes one batch unreadable in every attempt.
        Kind("oom", ("oom",)),
        Kind("outage", ("outage",)),
        Kind("slow"),
        Kind("poison", ("crash", "poison")),
        Kind("corrupt-checkpoint", ("crash",), is_external=True),
        Kind("disk-full"),
        # One of zrun's own processes is killed or told to stop.
        Kind("node-loss", ("node",), is_external=True, of_a_rank=False),
        Kind("coordinator-kill", is_external=True, of_a_rank=False),
        Kind("preempt", is_external=True, of_a_rank=False),
    )
}


@dataclass(frozen=True, slots=True)
class Fault:
    """A requested fault; unspecified fields are None."""

    kind: Kind
    rank: int | None = None
    step: int | None = None


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """A fault with its rank and step resolved."""

    number: int
    """The fault's position in the schedule, from 0."""
    kind: Kind
    rank: int | None
    step: int

    def __str__(self) -> str:
        rank = "" if self.rank is None else f"rank={self.rank} "
        return f"{self.kind.name} {rank}step={self.step}"


DEFAULT: Final = (Fault(KINDS["kill"]), Fault(KINDS["raise"]))


def parse(text: str) -> Fault:
    """Parse one `--fault` value. Raises UsageError with a hint."""
    name, colon, rest = text.strip().partition(":")
    if name == "cut-off":
        raise UsageError(
            f"--fault {text}: a network partition needs several machines, but a drill runs on one",
            "use node-loss, which kills the local agent and is detected in the same way",
        )

    kind = KINDS.get(name)
    if kind is None:
        similar_names = difflib.get_close_matches(name, KINDS, n=1)
        raise UsageError(
            f"--fault {text}: unknown fault {name!r}",
            f"did you mean {similar_names[0]}?" if similar_names else f"choose from {', '.join(KINDS)}",
        )
    if not colon:
        return Fault(kind)

    hint = f"for example {kind.name}:{'rank=1,' if kind.of_a_rank else ''}step=20"
    options: dict[str, int] = {}
    for part in rest.split(","):
        option = _OPTION.fullmatch(part.strip())
        if option is None or option[1] in options:
            raise UsageError(f"--fault {text}: invalid option {part.strip()!r}", hint)
        options[option[1]] = int(option[2])

    if "rank" in options and not kind.of_a_rank:
        raise UsageError(f"--fault {text}: {name} does not take a rank", hint)
    if options.get("step") == 0:
        raise UsageError(f"--fault {text}: steps count from 1", hint)
    return Fault(kind, options.get("rank"), options.get("step"))


def parse_all(texts: Sequence[str]) -> list[Fault]:
    """Parse all `--fault` values; the default is a kill and a raise. Raises UsageError."""
    if NONE in texts:
        if len(texts) > 1:
            raise UsageError("--fault none cannot be combined with other faults", "remove one of them")
        return []
    return [parse(text) for text in texts] or list(DEFAULT)


def check_ranks(faults: Sequence[Fault], ranks: int) -> None:
    """Raises UsageError for a rank that the job does not have."""
    for fault in faults:
        if fault.rank is not None and fault.rank >= ranks:
            raise UsageError(
                f"--fault {fault.kind.name}: there is no rank {fault.rank}", f"the job has ranks 0 to {ranks - 1}"
            )


def schedule_faults(faults: Sequence[Fault], ranks: int, steps: int, after: int = 0) -> list[ScheduledFault]:
    """Resolve the faults, and number them by step.

    By default they hit the last rank, evenly spaced over the steps that follow `after`, up to the last of `steps`.
    Raises UsageError if a rank or step is out of range.
    """
    check_ranks(faults, ranks)
    schedule: list[ScheduledFault] = []
    for index, fault in enumerate(faults):
        # With 30 steps and `after` 0, two faults fall on steps 10 and 20.
        step = fault.step or after + max(1, (steps - after) * (index + 1) // (len(faults) + 1))
        if step > steps:
            raise UsageError(
                f"--fault {fault.kind.name}: there is no step {step}", f"the undisturbed run had {steps} steps"
            )

        rank = None
        if fault.kind.of_a_rank:
            rank = ranks - 1 if fault.rank is None else fault.rank
        schedule.append(ScheduledFault(index, fault.kind, rank, step))

    schedule.sort(key=lambda fault: fault.step)
    return [replace(fault, number=number) for number, fault in enumerate(schedule)]


def injected_faults(faults: Sequence[ScheduledFault]) -> tuple[InjectedFault, ...]:
    """Return the faults that ranks inject themselves."""
    return tuple(
        InjectedFault(fault.number, fault.kind.name, fault.rank, fault.step)
        for fault in faults
        if not fault.kind.is_external and fault.rank is not None
    )


def overrides(faults: Sequence[ScheduledFault], patience_s: float | None = None, start: int | None = None) -> list[str]:
    """Return the `--set` options that the faults need. `patience_s` is the job's own watchdog.patience, if it has one.

    `start` is the run's first step. Pass it only if zrun chooses the interval of snapshots, which may be longer than a
    short drill. The interval is then set so that a snapshot precedes the first fault.
    """
    names = [fault.kind.name for fault in faults]
    settings = []
    if "corrupt-checkpoint" in names:
        # With a snapshot, the resume would never read the damaged checkpoint.
        settings.append("checkpoint.memory_every=off")
    elif faults and start is not None:
        # Aim for one snapshot before the first fault, and some steps after it that the resume has to repeat.
        steps_before_fault = min(fault.step for fault in faults) - start
        settings.append(f"checkpoint.memory_every={max(1, steps_before_fault * 2 // 3)} steps")
    if patience_s is None and {"hang", "spin"} & {*names}:
        settings.append("watchdog.patience=30s")  # zrun could otherwise wait 10 minutes or longer for the rank
    return settings
