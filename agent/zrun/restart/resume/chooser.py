"""Chooses what a training resumes from: zrun's own state, a checkpoint of this job, or what the script has asked for.

`choose` has all the rules, and is pure. Finding out whether a checkpoint is intact is slow, so `select` has only the
chosen one inspected, and chooses again if it is not.

The second half has the file operations that callers use around that choice. A *seal* is the file of checksums that
ZrunCallback or Resumable adds to a checkpoint. An unedited script's checkpoints have none.
"""

import re
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Final

from zrun.core.compat import StrEnum
from zrun.core.errors import CheckpointError
from zrun.core.storage import moves, reads
from zrun.formats.checkpoint import seal
from zrun.formats.checkpoint.seal import Seal

FEW_STEPS: Final = 20
"""An exact resume is worth repeating this many steps."""
NEWEST: Final = "it is the newest"
"""The usual reason for a choice, as the user is told it."""

DefectCheck = Callable[[Path], str | None]
"""Checks a checkpoint without a seal. Returns a description of the defect, or None if it is complete."""


class Origin(Enum):
    STATE = auto()
    """zrun's own snapshot or checkpoint, which is exact."""
    JOB = auto()
    """The framework has saved it in this job."""
    OTHER = auto()
    """Any other checkpoint, such as the one that the script asks to start from."""


class Lack(StrEnum):
    """What a usable checkpoint does not restore."""

    NOTHING = ""
    POSITION = "the random generators and the position within an epoch"
    RANKS = "the random generators of some ranks"
    """The checkpoint has a defect, but is better than starting over."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """Something that a training could resume from. Its `defect` and its `seal` are known once it is inspected.

    A checkpoint can fall short in three ways, from mild to severe:

        lacks    the trained state is whole, but the resume is not exact, as without the random generators
        lossy    it loads, but omits tensors that have changed, or may have been saved in the middle of a step
        defect   it is incomplete or damaged, as after a crash during its write
    """

    path: Path
    step: int
    origin: Origin = Origin.OTHER
    attempt: int = 0
    lacks: Lack = Lack.NOTHING
    lossy: bool = False
    defect: str | None = None
    seal: Seal | None = None


@dataclass(frozen=True, slots=True)
class Selection:
    """The selected source, if `path` is not None. `skipped` has the path and defect of each that was tried before."""

    path: Path | None
    step: int = 0
    seal: Seal | None = None
    skipped: list[dict[str, str]] = field(default_factory=list)
    lacks: Lack = Lack.NOTHING
    reason: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class CheckpointList:
    """Candidates, newest first, with the place and the hint for the error if none of them is complete."""

    candidates: Sequence[Candidate]
    place: Path
    hint: str


def choose(candidates: Sequence[Candidate], request: Sequence[Path]) -> tuple[Candidate | None, str]:
    """Return the source to resume from, if any, and the reason. The job's checkpoints must be listed newest first.

    The newer of zrun's state and the job's newest usable checkpoint wins. But zrun's state is exact, so the checkpoint
    must be ahead by more than `lead_needed`. Only if the job has neither does `request` count, which has the checkpoint
    that the script asks for, and then older ones that may stand in for it.
    """
    state = next((candidate for candidate in candidates if candidate.origin is Origin.STATE), None)
    checkpoint = _newest_of_job(candidates, state)
    if state is not None and checkpoint is not None:
        return _choose_between(state, checkpoint)
    if (only_source := state or checkpoint) is not None:
        return only_source, NEWEST

    intact = {candidate.path: candidate for candidate in candidates if not candidate.defect}
    requested = next((intact[path] for path in request if path in intact), None)
    return requested, "the job has saved nothing usable"


def _newest_of_job(candidates: Sequence[Candidate], state: Candidate | None) -> Candidate | None:
    """Return the job's newest intact checkpoint, or else the newest that only lacks the files of some ranks."""
    checkpoints = [candidate for candidate in candidates if candidate.origin is Origin.JOB]
    if state is not None:
        # A checkpoint of an earlier attempt than the state's may be from steps that a rollback has discarded.
        checkpoints = [checkpoint for checkpoint in checkpoints if checkpoint.attempt >= state.attempt]
    usable = [checkpoint for checkpoint in checkpoints if not checkpoint.defect]
    if not usable:
        usable = [checkpoint for checkpoint in checkpoints if checkpoint.lacks is Lack.RANKS]
    return usable[0] if usable else None


def _choose_between(state: Candidate, checkpoint: Candidate) -> tuple[Candidate, str]:
    if checkpoint.step <= state.step:
        return state, NEWEST
    lead = lead_needed(checkpoint)
    if lead is None:
        return state, f"{checkpoint.path.name} lacks a part of the trained state"
    if checkpoint.step <= state.step + lead:
        return state, f"{checkpoint.path.name} is only a few steps newer, and lacks {checkpoint.lacks}"
    return checkpoint, NEWEST


def lead_needed(checkpoint: Candidate) -> int | None:
    """Return the lead in steps over zrun's state that the checkpoint must exceed to win, or None if it never wins."""
    if checkpoint.lossy:
        return None
    return FEW_STEPS if checkpoint.lacks else 0


def select(
    candidates: Sequence[Candidate], request: Sequence[Path], inspect: Callable[[Candidate], Candidate]
) -> Selection:
    """Choose until the source has passed `inspect`, which returns it with its defect and its seal."""
    updated_candidates = list(candidates)
    tried = dict[Path, Candidate]()
    while True:
        source, reason = choose(updated_candidates, request)
        # zrun's state is not inspected here. A source that is chosen again after its inspection is the best there is.
        if source is None or source.origin is Origin.STATE or source.path in tried:
            break
        tried[source.path] = inspect(source)
        updated_candidates[updated_candidates.index(source)] = tried[source.path]

    failed = [candidate for candidate in tried.values() if candidate.defect and candidate != source]
    skipped = [{"path": str(candidate.path), "reason": str(candidate.defect)} for candidate in failed]
    if source is None:
        return Selection(None, skipped=skipped)
    return Selection(source.path, source.step, source.seal, skipped, source.lacks, reason)


# Inspecting, listing and renaming checkpoints


def inspect_candidate(find_defect: DefectCheck, candidate: Candidate) -> Candidate:
    """Return the candidate with its defect. Raises OSError if the storage fails, which is no defect."""
    try:
        return replace(candidate, defect=find_defect(candidate.path))
    except CheckpointError as error:
        return replace(candidate, defect=str(error))
    except reads.ABSENT as error:
        return replace(candidate, defect=f"{error.filename or candidate.path}: {error.strerror or error}")


def inspected_for_resume(find_defect: DefectCheck, candidate: Candidate) -> Candidate:
    """Like `inspect_candidate`, but raises UnreadableError if the storage fails."""
    return reads.read_or_fail_attempt(candidate.path, partial(inspect_candidate, find_defect, candidate))


def seal_of(path: Path) -> Seal | None:
    """Return None if the checkpoint has no readable seal."""
    try:
        return reads.retry(partial(seal.read, path))
    except (OSError, CheckpointError):
        return None


def list_steps(folder: Path, name: re.Pattern[str]) -> list[Candidate]:
    """List the directories whose `name` has the step as its group, newest first. Raises OSError."""
    candidates = []
    for entry in reads.list_folder(folder):
        match = name.fullmatch(entry.name)
        if match and reads.is_folder(entry):
            candidates.append(Candidate(entry, int(match[1])))
    return newest_first(candidates)


def newest_first(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Sort by step and drop duplicates."""
    return sorted(dict.fromkeys(candidates), key=lambda candidate: candidate.step, reverse=True)


def rename_skipped(chosen: Selection) -> list[str]:
    """Rename skipped checkpoints, because their steps will be saved again. Return a message for each. Rank 0 only."""
    messages: list[str] = []
    for skipped in chosen.skipped:
        path = Path(skipped["path"])
        target = path.with_name(f"unusable-{path.name}.{secrets.token_hex(3)}")
        try:
            seal_file = seal.seal_path(path)
            moves.move(path, target)
            # A folder's seal has moved with it. A file's seal lies beside it, and would be left behind.
            if not reads.is_folder(target):
                seal_file.unlink(missing_ok=True)
            messages.append(f"{path.name} was skipped ({skipped['reason']}) and renamed to {target.name}")
        except OSError as error:
            messages.append(
                f"{path.name} was skipped ({skipped['reason']}) and cannot be renamed: {error.strerror or error}"
            )
    return messages
