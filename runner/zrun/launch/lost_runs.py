"""Warns of run directories that may end with their container, and of a requeued job whose run is missing."""

from collections.abc import Iterator
from pathlib import Path

from zrun.core import env
from zrun.core.host.file_system import ends_with_container
from zrun.core.host.procfs import list_or_empty
from zrun.core.ids import JOB_ID
from zrun.core.run_dir import RunFolder
from zrun.launch import runs
from zrun.launch.supervisor import slurm_job


def find_warnings(runs_dir: Path, *, is_chosen: bool) -> Iterator[str]:
    """Yield the warnings for a command's start. `is_chosen` means that the user has named `runs_dir`."""
    # Whoever works in the temporary directory does not expect its files to last.
    is_temporary = any(map(runs_dir.is_relative_to, ("/tmp", env.get("TMPDIR") or "/tmp")))  # noqa: S108 - only compared
    is_first_task = env.get("SLURM_PROCID", "0") == "0"
    if is_first_task and not (is_chosen or is_temporary) and ends_with_container(runs_dir):
        yield (
            f"{runs_dir} is on no lasting volume, so the run and what zrun saves in it end with the container; "
            "keep them on a volume with --run-dir DIR"
        )

    # The other nodes need not share the first one's directory.
    job = slurm_job.from_env()
    if job and job.requeue_count and env.get("SLURM_NODEID", "0") == "0" and not _has_run(runs_dir, job.id):
        yield (
            f"Slurm has requeued job {job.id}, but {runs_dir} has no run of it; if it has trained before, "
            "give it a --run-dir that outlasts the node and the container"
        )


def _has_run(runs_dir: Path, slurm_id: str) -> bool:
    folders = (RunFolder(entry) for entry in list_or_empty(runs_dir) if JOB_ID.fullmatch(entry.name))
    return any(job is not None and job.id == slurm_id for job in map(runs.read_slurm_job, folders))
