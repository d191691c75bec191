"""The job settings that a rank needs, passed as one JSON value in its environment."""

import json
from dataclasses import asdict, dataclass, field


@dataclass(frozen=True, slots=True)
class RankSettings:
    """Written by the agent, read by bootstrap and Session. Durations in seconds."""

    seed: int = 0
    rng: str | None = None
    """derived: every step is seeded from (seed, rank, step); stream: the script's own streams are saved.

    None if the job does not set it.
    """
    save_every_steps: int | None = 500
    save_every_s: float | None = None
    save_initial: bool = True
    resume: str = "auto"
    """auto | never | a path to one checkpoint folder or to a folder of them."""
    allow_changed: list[str] = field(default_factory=list)
    """What may differ from the checkpoint in a resume, such as "code"."""
    keep_last: int = 3
    keep_every_steps: int | None = 1000
    fresh: bool = False
    """Start from step 0 though the folder holds checkpoints of another run."""
    rollback_step: int | None = None
    """Resume from this checkpoint, and move the later ones aside."""
    committed: int | None = None
    """The newest checkpoint that this job has saved so far, by step, as its coordinator knows it."""
    quarantined: list[str] = field(default_factory=list)
    """Batch ids to skip."""
    bad_samples: list[str] = field(default_factory=list)
    """The samples to replace; see zrun.core.batches.bad_samples."""
    sync_steps: list[int] = field(default_factory=list)
    """First and last step to synchronize with the device, to locate an asynchronous error; empty for none."""
    on_bad_loss: str = "off"
    """off | skip | stop"""
    bad_loss_factor: float | None = None
    """A loss above this multiple of the recent median is bad too. With None, only a non-finite one is."""
    memory_every: str = "off"
    """The snapshot interval: auto, off, a number of steps, or seconds with the suffix `s`."""
    memory_overlap: bool = False
    """Copy a GPU's snapshot during the next step."""
    strict: bool = False
    """Fail, instead of warning, when zrun finds something that a resume would get wrong."""
    seed_explicit: bool = False
    """The job file sets `seed`."""
    collective_s: float | None = None
    """watchdog.collective; None means auto."""
    longest_wait_s: float | None = None
    """The longest wait in a collective that the watchdog can allow; None if it never ends a hang."""
    restart_args: list[str] = field(default_factory=list)
    """Appended to the script's arguments once an earlier attempt has saved, such as `--resume last.pt`."""
    max_restarts: int = 0
    save_every_epochs: int | None = None
    save_every_auto: bool = False
    disable_hooks: list[str] = field(default_factory=list)
    """Names from zrun.core.hooks.table."""
    observe: bool = False
    """The rank only reports: zrun seeds, saves, resumes and changes nothing that the script did not ask for."""
    torchrun_form: bool = False
    """The job comes from a command line, such as torchrun's, and not from a job file."""
    keep_explicit: bool = False
    """The job sets `keep_last`, which may equal the default."""
    keep_every_is_default: bool = False
    """Nobody has asked for the milestones of `keep_every_steps`, so they make room for a save that lacks it."""
    transient: list[str] = field(default_factory=list)
    """Attributes that are neither restored nor reported."""
    save_every_explicit: bool = False
    """The job sets `checkpoint.every`, which may equal the default."""
    save_at: int | None = None
    """Save after this step, because an earlier attempt raised an exception before it completed another."""
    limited_fields: list[str] = field(default_factory=list)
    """The fields that the job sets, and that have an effect on only some scripts; see zrun.core.field_effects."""
    capture_loop: bool = False
    secrets: list[str] = field(default_factory=list)
    """The names of the variables whose values must not be stored."""
    is_shell_line: bool = False
    """The job is one line of a shell script, which had a seed of its own even before `has_own_seed`."""
    has_own_seed: bool = False
    """Otherwise a script that imports zrun gets 0, as in a run that 0.10.0 or an earlier release has begun."""
    has_outside_ranks: bool = False
    """An earlier attempt's process group had ranks that belong to no node of this job."""
    requested_attempt: int = 0
    """The latest attempt that the user has requested, or 0 if unknown. All later ones are automatic restarts."""
    late_error: list[int] = field(default_factory=list)
    """An attempt and a step, or empty. If the script has saved its weights there, this attempt must not start over."""
    fatal_risks: list[str] = field(default_factory=list)
    """The codes of the risks for which the rank ends this attempt; see decisions/job/recovery/fatal_risks.py."""
    fatal_at_restart: list[str] = field(default_factory=list)
    """Those for which it would end an automatic restart of it."""

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> "RankSettings":
        """Return the defaults for an empty text, as in a process that no agent has started."""
        return cls(**json.loads(text)) if text else cls()
