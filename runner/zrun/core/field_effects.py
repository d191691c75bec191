"""The kinds of script on which each job field has an effect.

Only a rank can tell the kind. So the agent passes it the entries of this table that the job sets, and the rank warns of
those that do nothing. docs/reference/job-yaml.md shows the table, and a test compares it with the job's fields.

For example, `checkpoint.memory_every` does nothing for a plain loop, of which zrun takes no snapshots.
"""

from dataclasses import dataclass
from enum import Flag, auto
from typing import Final


class Script(Flag):
    """What a script trains with. One script can use several."""

    SESSION = auto()
    TRAINER = auto()
    """The Trainer of transformers or of Lightning."""
    PROGRAM = auto()
    """It saves when zrun asks: torchtitan, Megatron-LM, or a loop with a save adapter."""
    PLAIN = auto()
    """A loop of the script's own, whose steps zrun sees."""
    UNWATCHED = auto()
    """zrun sees no step of it."""
    SEALED = auto()
    """It also uses ZrunCallback or Resumable, with which zrun seeds its steps and seals its own checkpoints."""
    CAPTURED = auto()
    """It is a plain loop, and the job sets `checkpoint.capture_loop`."""


NAMES: Final = {
    Script.SESSION: ("Session",),
    Script.TRAINER: ("Trainer", "Lightning"),
    Script.PROGRAM: ("torchtitan", "Megatron-LM", "a save adapter"),
    Script.PLAIN: ("a plain loop",),
    Script.UNWATCHED: ("a script without visible steps",),
    Script.SEALED: ("ZrunCallback", "Resumable"),
    Script.CAPTURED: ("a captured loop",),
}


@dataclass(frozen=True, slots=True)
class Effect:
    """The kinds of script `on` which a field has an effect."""

    on: Script
    reported_by: Script = Script(0)  # noqa: RUF009 - it is immutable
    """The kinds that need no warning from here, because their integration gives its own."""


ALWAYS: Final = Effect(~Script(0))
"""Has an effect on every kind, since `~Script(0)` sets all flags."""
_WITH_STEPS: Final = Effect(~Script.UNWATCHED)
_WITH_STATE: Final = Effect(Script.SESSION | Script.TRAINER | Script.CAPTURED)
"""Has an effect on the kinds of script whose state zrun saves."""

_FOR_ANY_SCRIPT: Final = """
    version name nodes nproc_per_node run workdir setup env secrets python launcher once_per_node numa_binding seed
    copy_code observe disable_hooks image notify max_duration stop_grace plan labels
    standby.enabled standby.cuda standby.max_memory standby.paced
    resources.gpus resources.cpus resources.memory resources.shm resources.disk
    placement.hosts placement.exclude placement.labels placement.spares placement.interface placement.gather
    placement.wait
    slurm.partition slurm.account slurm.qos slurm.time slurm.options
    watchdog.enabled watchdog.on_hang watchdog.patience watchdog.collective watchdog.setup watchdog.first_step
    watchdog.step watchdog.min_step watchdog.save watchdog.exit watchdog.phases watchdog.node_check
    watchdog.node_check_at_start watchdog.log_pattern
    restart.policy restart.max_restarts restart.max_without_progress restart.lease restart.fence restart.backoff
    restart.rules restart.args restart.outage_wait
    restart.budgets.crash restart.budgets.hang restart.budgets.node restart.budgets.preemption restart.budgets.oom
    restart.budgets.membership restart.budgets.hardware
    checkpoint.dir checkpoint.resume checkpoint.strict
    preempt.signals preempt.grace
    logs.max_size logs.line_buffered
"""

RESUME_PATH: Final = "checkpoint.resume with a path"
EVERY_EPOCHS: Final = "checkpoint.every in epochs"

EFFECTS: Final[dict[str, Effect]] = {
    **dict.fromkeys(_FOR_ANY_SCRIPT.split(), ALWAYS),
    "rng": Effect(Script.SESSION | Script.SEALED),
    "checkpoint.initial": Effect(Script.SESSION),
    RESUME_PATH: Effect(Script.SESSION, reported_by=Script.TRAINER),
    "checkpoint.capture_loop": Effect(Script.PLAIN),
    "checkpoint.every": Effect(_WITH_STATE.on | Script.PROGRAM),
    EVERY_EPOCHS: Effect(Script.SESSION | Script.TRAINER),
    "checkpoint.memory_every": _WITH_STATE,
    "checkpoint.memory_overlap": _WITH_STATE,
    "checkpoint.keep.last": _WITH_STATE,
    "checkpoint.keep.every": _WITH_STATE,
    "checkpoint.transient": _WITH_STATE,
    "data.on_bad_loss": Effect(Script.SESSION | Script.TRAINER),
    "data.quarantine_after": _WITH_STEPS,
    "data.max_quarantined": _WITH_STEPS,
    "restart.budgets.poison": _WITH_STEPS,
    "watchdog.eval": _WITH_STEPS,
    "watchdog.replace_straggler": _WITH_STEPS,
}
"""The effect of each field. A key such as RESUME_PATH overrides the field's own entry for some of its values."""


def name_kinds(kinds: Script) -> str:
    """Return the names of the kinds, as in `Session, Trainer or Lightning`."""
    if kinds == _WITH_STEPS.on:
        return "a script whose steps zrun sees"
    *others, last = (name for kind, names in NAMES.items() if kind & kinds for name in names)
    return f"{', '.join(others)} or {last}" if others else last


def find_warnings(entries: list[str], kinds: Script) -> list[str]:
    """Return a warning for each of the `entries`, which are keys of EFFECTS, that does nothing for these `kinds`."""
    effects = {entry: EFFECTS[entry] for entry in entries}
    return [
        f"{entry} has no effect on this script, because it needs {name_kinds(effect.on)}"
        for entry, effect in effects.items()
        if not kinds & (effect.on | effect.reported_by)
    ]
