"""Chooses the framework checkpoint to resume from: the newest candidate that is complete.

Each framework lists its candidates and supplies the check for their files. `first_complete` is all that an unedited
script needs. With ZrunCallback or Resumable, `SealedChooser` also verifies the seals (zrun's checksum files) on every
rank, and prefers the job's own checkpoints to the one that the script asks for.
"""

import re
import secrets
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from zrun.core.checkpoint import seal
from zrun.core.checkpoint.seal import Seal
from zrun.core.errors import CheckpointError
from zrun.state.consensus import Consensus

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


@dataclass(frozen=True, slots=True)
class Source:
    """Candidates, newest first, with the place and the hint for the error if none of them is complete."""

    candidates: Sequence[Candidate]
    place: Path
    hint: str


def list_steps(folder: Path, name: re.Pattern[str]) -> list[Candidate]:
    """List the directories whose `name` has the step as its group, newest first. An unreadable folder has none."""
    try:
        entries = [(entry, name.fullmatch(entry.name)) for entry in folder.iterdir()]
        return newest_first([Candidate(entry, int(match[1])) for entry, match in entries if match and entry.is_dir()])
    except OSError:
        return []


def newest_first(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Sort by step and drop duplicates."""
    return sorted(dict.fromkeys(candidates), key=lambda candidate: candidate.step, reverse=True)


def first_complete(candidates: Iterable[Candidate], find_defect: DefectCheck) -> Selection:
    """Return the first candidate without a defect. One that cannot be read has a defect."""
    skipped: list[dict[str, str]] = []
    for candidate in candidates:
        if (reason := _check(find_defect, candidate.path)) is None:
            return Selection(candidate.path, candidate.step, skipped=skipped)
        skipped.append({"path": str(candidate.path), "reason": reason})
    return Selection(None, skipped=skipped)


def _check(find_defect: DefectCheck, path: Path) -> str | None:
    try:
        return find_defect(path)
    except CheckpointError as error:
        return str(error)
    except OSError as error:
        return f"{error.filename or path}: {error.strerror or error}"


class SealedChooser:
    """Chooses a checkpoint that every rank finds complete. Its methods are collective, and use rank 0's candidates.

    Args:
        consensus: Communicates with the other ranks.
        find_defect: The check for a checkpoint without a seal.
        reader: Verify every byte instead of only sizes. Set it on one rank per file system.

    """

    def __init__(self, consensus: Consensus, find_defect: DefectCheck, *, reader: bool) -> None:
        self._consensus, self._find_defect, self._reader = consensus, find_defect, reader
        self._seals: dict[Path, Seal | None] = {}

    def choose(self, own: Source, requested: Source | None, *, job: str) -> Selection:
        """Return the newest checkpoint of `job` in `own`, or else the newest of any job in `requested`.

        Raises:
            CheckpointError: If there are candidates but none is complete, so that a job never starts over by accident.

        """
        source, chosen = own, self.newest(own.candidates, job) if job else Selection(None)
        if chosen.path is None and requested is not None:
            source, chosen = requested, self.newest(requested.candidates, None)
        if chosen.path is None and chosen.skipped:
            listed = "; ".join(f"{Path(s['path']).name}: {s['reason']}" for s in chosen.skipped)
            raise CheckpointError(
                f"checkpoints exist in {source.place}, but none is complete ({listed})", hint=source.hint
            )
        return chosen

    def newest(self, candidates: Sequence[Candidate], job: str | None) -> Selection:
        """With `job`, only that job's sealed checkpoints are considered."""
        shared = self._consensus.broadcast_from_rank_zero([[str(one.path), one.step] for one in candidates])
        eligible = (
            Candidate(Path(path), step)
            for path, step in shared
            if job is None or not any(self._consensus.gather(_is_foreign(Path(path), job)))
        )
        chosen = first_complete(eligible, self._defect_on_any_rank)
        return replace(chosen, seal=self._seals[chosen.path]) if chosen.path is not None else chosen

    def _defect_on_any_rank(self, path: Path) -> str | None:
        problems = self._consensus.problems(_check(self._defect_here, path))
        return "; ".join(f"rank {rank}: {text}" for rank, text in problems.items()) or None

    def _defect_here(self, path: Path) -> str | None:
        sealed = self._seals[path] = seal.read(path)
        return self._find_defect(path) if sealed is None else seal.find_mismatch(path, sealed, deep=self._reader)


def _is_foreign(path: Path, job: str) -> bool:
    try:
        sealed = seal.read(path)
    except (CheckpointError, OSError):
        return False  # it may be this job's, so it is reported as damaged
    return sealed is None or sealed.job != job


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
