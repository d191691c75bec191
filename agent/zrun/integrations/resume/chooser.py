"""Selects the framework checkpoint to resume from: the newest one that every rank finds complete.

The caller lists the candidates and supplies the check for those without a seal (zrun's checksum file).
"""

import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from zrun.core.checkpoint import seal
from zrun.core.checkpoint.seal import Seal
from zrun.core.errors import CheckpointError
from zrun.state.disk.consensus import Consensus

DefectCheck = Callable[[Path], str | None]
"""Checks a checkpoint without a seal. Returns a description of the defect, or None if it is complete."""


@dataclass(frozen=True, slots=True)
class Candidate:
    path: Path
    step: int


@dataclass(frozen=True, slots=True)
class Selection:
    """The selected checkpoint, if `path` is not None. `skipped` has the path and defect of each newer one."""

    path: Path | None
    step: int = 0
    seal: Seal | None = None
    skipped: list[dict[str, str]] = field(default_factory=list)


def newest_first(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Sort by step and drop duplicates."""
    return sorted(dict.fromkeys(candidates), key=lambda candidate: candidate.step, reverse=True)


def choose(
    candidates: Sequence[Candidate], lacking: DefectCheck, agreement: Consensus, *, reader: bool, job: str | None
) -> Selection:
    """Return the first candidate that is complete on every rank. Collective.

    Args:
        candidates: Checkpoints, newest first. Only rank 0's list is used.
        lacking: The check for a checkpoint without a seal.
        agreement: Communicates with the other ranks.
        reader: Verify every byte instead of only sizes. Set it on one rank per file system.
        job: If given, only this job's sealed checkpoints are considered.

    """
    skipped: list[dict[str, str]] = []
    for path, step in agreement.broadcast_from_rank_zero([[str(c.path), c.step] for c in candidates]):
        found = _Inspection(Path(path), lacking, reader=reader, job=job)
        if any(agreement.gather(found.foreign)):
            continue
        problems = agreement.problems(found.problem)
        if not problems:
            return Selection(Path(path), step, found.seal, skipped)
        reason = "; ".join(f"rank {rank}: {text}" for rank, text in problems.items())
        skipped.append({"path": path, "reason": reason})
    return Selection(None, skipped=skipped)


class _Inspection:
    """One checkpoint as this rank sees it."""

    def __init__(self, path: Path, lacking: DefectCheck, *, reader: bool, job: str | None) -> None:
        self.seal: Seal | None = None
        self.foreign = False
        self.problem: str | None = None
        try:
            self.seal = seal.read(path)
            if self.seal is None:
                self.foreign, self.problem = job is not None, lacking(path)
            else:
                self.foreign = job not in (None, self.seal.job)
                self.problem = None if self.foreign else seal.find_mismatch(path, self.seal, deep=reader)
        except CheckpointError as error:
            self.problem = str(error)
        except OSError as error:
            self.problem = f"{error.filename or path}: {error.strerror or error}"


def require_usable(chosen: Selection, place: Path, hint: str) -> None:
    """Raise CheckpointError if checkpoints exist but none is complete, so that a job never starts over by accident."""
    if chosen.path is None and chosen.skipped:
        listed = "; ".join(f"{Path(s['path']).name}: {s['reason']}" for s in chosen.skipped)
        raise CheckpointError(
            f"checkpoints exist in {place}, but none is complete ({listed})",
            hint=hint,
        )


def rename_skipped(chosen: Selection) -> list[str]:
    """Rename skipped checkpoints, because their steps will be saved again. Return a message for each. Rank 0 only."""
    messages: list[str] = []
    for item in chosen.skipped:
        path = Path(item["path"])
        target = path.with_name(f"unusable-{path.name}.{secrets.token_hex(3)}")
        try:
            beside = seal.seal_path(path)
            path.rename(target)
            if not target.is_dir():
                beside.unlink(missing_ok=True)
            messages.append(f"{path.name} was skipped ({item['reason']}) and renamed to {target.name}")
        except OSError as error:
            messages.append(
                f"{path.name} was skipped ({item['reason']}) and cannot be renamed: {error.strerror or error}"
            )
    return messages


def as_facts(chosen: Selection) -> dict[str, Any]:
    """Return the fields of the rank event that reports where this attempt resumed."""
    path = str(chosen.path) if chosen.path is not None else None
    return {"tier": "disk" if path else None, "checkpoint": path, "skipped": chosen.skipped}
