"""Says whether a run's copy of its code goes with the run, and finds the copies that no run uses."""

from collections.abc import Iterable
from pathlib import Path

from zrun.cli.output.copy_results import describe_results
from zrun.client.stored import find_code_copy
from zrun.core.host.trust import describe_foreign_ownership
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.code_copies import RECORD, STORE
from zrun.launch.code_copies import users


def find_copy(run: RunFolder) -> Path | None:
    """Return the run's copy, if it is there. Raises OSError."""
    copy = find_code_copy(run)
    return copy if copy is not None and reads.is_folder(copy) and not reads.is_link(copy) else None


def explain_results(copy: Path) -> str:
    """Return why the copy must stay for what its jobs have created, or "". Raises OSError."""
    results = describe_results(copy)
    return f"it may hold the only copy of {results}; move or delete that first" if results else ""


def is_used(copy: Path, *, besides: RunFolder | None = None) -> bool:
    """Raises OSError."""
    return any(run != besides for run in users.list_runs(copy)) or users.is_held_by_others(copy)


def list_abandoned(runs_dirs: Iterable[Path], cutoff: float) -> list[Path]:
    """Return the copies that have no run, and were last used before `cutoff`. A command may have made no launch."""
    abandoned = []
    for runs_dir in runs_dirs:
        records = list(reads.glob(runs_dir / STORE, f"*/{RECORD}"))
        in_use = users.list_used_copies(runs_dir) if records else set()
        old = (record.parent for record in records if record.stat().st_mtime <= cutoff)
        own = (copy for copy in old if not (copy in in_use or reads.is_link(copy) or describe_foreign_ownership(copy)))
        abandoned += [copy for copy in own if not users.is_held_by_others(copy)]
    return sorted(abandoned)
