"""Data classes for training progress and for the results of saves and restores."""

from dataclasses import dataclass, field
from typing import Any, Final

from zrun.core.batches.data_cursor import DataCursor
from zrun.core.storage.path import StoragePath

SESSION_KEY: Final = "session/record"
"""Where a save has `Progress.session`."""


@dataclass(slots=True)
class Progress:
    """The position of a run. `run_state` holds the script's own values, which Session restores."""

    step: int = 0
    """Steps completed."""
    cursor: DataCursor = field(default_factory=DataCursor)
    batch: str | None = None
    run_state: dict[str, Any] = field(default_factory=dict)
    quarantined: list[str] = field(default_factory=list)
    """The ids of the batches that the job skips."""
    strategy: str = ""
    """How the model is distributed, such as "ddp" or "fsdp"."""
    session: dict[str, Any] = field(default_factory=dict)
    """A Session's `seed` from its script, its `updates`, and the records of its `variables` and `optimizer` settings.

    A save of an earlier release may lack any of them.
    """
    rng: str | None = None
    """In a restored progress, the `rng` with which a Session has saved it."""
    start_seed: int | None = None
    """In a restored progress, the seed that zrun had given the script before its first line. None up to 0.10.0."""


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """The result of a restore.

    `progress` is None if there was nothing to resume from. `skipped` has {path, reason} for each skipped checkpoint.
    """

    progress: Progress | None
    path: StoragePath | None
    skipped: list[dict[str, str]] = field(default_factory=list)
    seconds: float = 0.0
    tier: str = "disk"
    """The source: disk, memory or peer. Only disk has a path."""
    has_own_checkpoint: bool = True
    """False if the job starts from another run's checkpoint, or so far has only a snapshot."""


@dataclass(frozen=True, slots=True)
class SaveResult:
    """A checkpoint that is complete on disk."""

    path: StoragePath
    step: int
    bytes: int
    seconds: float
    pruned_steps: list[int] = field(default_factory=list)
    """Steps of older checkpoints that were then deleted; known on rank 0 only."""


@dataclass(slots=True)
class SaveOutcome:
    """One requested save: neither `saved` nor `error` while it is in flight."""

    step: int
    batch: str | None
    blocked_s: float = 0.0
    """How long the copy blocked training."""
    saved: SaveResult | None = None
    error: BaseException | None = None
    staged_bytes: int = 0
    """This rank's share of the checkpoint."""
    write_s: float = 0.0
    """How long the write has taken, without the copy and the pruning."""
    is_blocking: bool = False
    """A rank had no memory for a copy, so training has waited for the write."""
