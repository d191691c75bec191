"""Warns of run directories that may end with their container, and finds what is left of those that have."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from zrun.core import env, split_runs
from zrun.core.host.file_system import ends_with_container
from zrun.core.host.procfs import list_or_empty
from zrun.core.ids import JOB_ID
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.checkpoint.directory import scan
from zrun.launch import runs
from zrun.launch.supervisor import slurm_job
from zrun.spec.job import JobSpec


def find_warnings(runs_dir: Path, *, is_chosen: bool) -> Iterator[str]:
    """Yield the warnings for a command's start. `is_chosen` means that the user has named `runs_dir`."""
    # Whoever works in the temporary directory does not expect its files to last.
    is_temporary = any(map(runs_dir.is_relative_to, ("/tmp", env.get("TMPDIR") or "/tmp")))  # noqa: S108 - only compared
    is_first_task = env.get("SLURM_PROCID", "0") == "0"
    if is_first_task and not is_chosen and ends_with_container(runs_dir):
        if project_runs := split_runs.find_project_runs(runs_dir):
            yield (
                f"{runs_dir} is on no lasting volume, so the run's records end with the container. In a new one, zrun "
                f"cannot resume Trainer or Lightning, and uses the checkpoints in {project_runs} only on request; "
                "to keep the records, mount another volume that has private modes, and name it with --run-dir"
            )
        elif not is_temporary:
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


def qualify_resume_hint(hint: str, folder: RunFolder, *, is_command: bool) -> str:
    """Return the advice on how to resume a run, with its limits if a split run's records end with the container."""
    if split_runs.find_project_folder(folder.root) is None or not ends_with_container(folder.root):
        return hint
    session = f", or a Session with --resume={folder.job}" if is_command else ""
    return (
        f"in this container, {hint}. A new container lacks the run's records, so there only a script that loads "
        f"its own checkpoint resumes{session}"
    )


def list_split_checkpoints(runs_dir: Path, spec: JobSpec) -> dict[str, Path]:
    """Return the `checkpoint.dir` of each split run of the job's name, by its id, even if its records are gone."""
    project_runs = split_runs.find_project_runs(runs_dir)
    entries = list_or_empty(project_runs) if project_runs is not None else []
    jobs = [entry.name for entry in entries if entry.name.rpartition("-")[0] == spec.name]
    places = {job: split_runs.find_checkpoints(runs_dir / job, spec.checkpoint.dir) for job in sorted(jobs)}
    return {job: place for job, place in places.items() if place is not None}


def describe_left_checkpoints(folder: RunFolder, spec: JobSpec) -> str:
    """Tell a new run of the newest checkpoints that a split run has left, whose records are gone. Or return ""."""
    if spec.checkpoint.resume != "auto":
        return ""
    saves = []
    for job, directory in list_split_checkpoints(folder.root.parent, spec).items():
        with suppress(OSError):
            if not reads.exists(folder.root.parent / job):
                manifests = (checkpoint.manifest for checkpoint in scan(directory, tensors=False))
                saves += [(manifest.saved_at, job, directory) for manifest in manifests if manifest]
    if not saves:
        return ""
    _, job, directory = max(saves)
    return (
        f"{job} has left checkpoints, but no records here; to start from them, add --set checkpoint.resume={directory}"
    )


def _has_run(runs_dir: Path, slurm_id: str) -> bool:
    folders = (RunFolder(entry) for entry in list_or_empty(runs_dir) if JOB_ID.fullmatch(entry.name))
    return any(job is not None and job.id == slurm_id for job in map(runs.read_slurm_job, folders))
