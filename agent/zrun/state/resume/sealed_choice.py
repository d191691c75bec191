"""Has the ranks agree on the framework's checkpoint from which ZrunCallback or Resumable resumes.

Those *seal* each checkpoint once all ranks have written it: they add a file with its checksums and the job's id.
"""

import functools
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.core.storage import reads
from zrun.formats.checkpoint import seal
from zrun.restart.resume import chooser
from zrun.restart.resume.chooser import Candidate, CheckpointList, DefectCheck, Origin, Selection
from zrun.watch.rank.consensus import Consensus


def select_checkpoint(
    consensus: Consensus,
    own: CheckpointList,
    requested: CheckpointList | None,
    find_defect: DefectCheck,
    *,
    reader: bool,
) -> Selection:
    """Return the checkpoint to resume from, if any, with the damaged ones that were skipped. Collective.

    `own` lists the folder into which this job saves; a checkpoint that the job has sealed there comes first.
    `requested` lists those from which the script asks to start, which may be any job's.

    Rank 0's candidates count, and every rank must find the chosen one complete. `find_defect` checks a checkpoint
    without a seal. A `reader` verifies every byte instead of only sizes: set it on one rank per file system.

    Raises:
        CheckpointError: If there are candidates but none is complete, so that a job never starts over by accident.

    """
    job = env.get(env.JOB)
    # Outside a zrun job there is no job id, so only the script's request counts.
    own_listing = own.candidates if job else []
    requested_listing = requested.candidates if requested is not None else []
    own_steps, requested_steps = _from_rank_zero(consensus, [own_listing, requested_listing])
    of_this_job = _sealed_by_job(consensus, list(own_steps), job)
    candidates = [
        Candidate(path, step, Origin.JOB if path in of_this_job else Origin.OTHER)
        for path, step in (own_steps | requested_steps).items()
    ]

    inspect = functools.partial(_inspect, consensus, find_defect, reader=reader)
    chosen = chooser.select(candidates, list(requested_steps), inspect)
    if chosen.path is None and chosen.skipped:
        listing = requested or own
        defects = "; ".join(f"{Path(skipped['path']).name}: {skipped['reason']}" for skipped in chosen.skipped)
        raise CheckpointError(f"checkpoints exist in {listing.place}, but none is complete ({defects})", listing.hint)
    return chosen


def _from_rank_zero(consensus: Consensus, listings: Iterable[Iterable[Candidate]]) -> list[dict[Path, int]]:
    """Return each of rank 0's listings as the checkpoints' steps by their paths."""
    as_json = [[[str(candidate.path), candidate.step] for candidate in listing] for listing in listings]
    return [{Path(path): step for path, step in listing} for listing in consensus.broadcast_from_rank_zero(as_json)]


def _sealed_by_job(consensus: Consensus, paths: list[Path], job: str) -> set[Path]:
    """Return the checkpoints that no rank finds unsealed, or sealed by another job."""
    # `read_or_fail_attempt` retries a failed read, and then raises UnreadableError.
    foreign_here = [
        str(path) for path in paths if reads.read_or_fail_attempt(path, functools.partial(_is_foreign, path, job))
    ]
    foreign = {path for rank_paths in consensus.gather(foreign_here) for path in rank_paths}
    return {path for path in paths if str(path) not in foreign}


def _is_foreign(path: Path, job: str) -> bool:
    try:
        sealed = seal.read(path)
    except (CheckpointError, *reads.ABSENT):
        # A damaged seal may be this job's. The checkpoint stays a candidate, so that `_inspect` reports the damage.
        return False
    return sealed is None or sealed.job != job


def _inspect(consensus: Consensus, find_defect: DefectCheck, candidate: Candidate, *, reader: bool) -> Candidate:
    """Return the candidate with its seal, and with the defects that any rank has found. Collective."""
    sealed = None

    def check(path: Path) -> str | None:
        nonlocal sealed
        sealed = seal.read(path)
        return find_defect(path) if sealed is None else seal.find_mismatch(path, sealed, deep=reader)

    local_defect = chooser.inspected_for_resume(check, candidate).defect  # runs `check`, and retries a failed read
    problems = consensus.gather_errors(local_defect)
    defect = "; ".join(f"rank {rank}: {text}" for rank, text in problems.items())
    return replace(candidate, defect=defect or None, seal=sealed)
