"""Works out which job a JOB argument means. It may be an id, a prefix of one, a name or a Slurm job."""

from zrun.client import registry, slurm_record
from zrun.core.errors import NotFoundError, UsageError
from zrun.core.run_dir import RunFolder


def choose(job: str | None, candidates: list[tuple[str, str]]) -> str:
    """Return the id that `job` selects from (id, name) pairs, which must be sorted newest first."""
    if job is None:
        if not candidates:
            raise NotFoundError("no jobs found", "start one by putting `zrun` in front of your training command")
        return candidates[0][0]

    if any(job_id == job for job_id, _ in candidates):
        return job
    if named := [job_id for job_id, name in candidates if name == job]:
        return named[0]

    prefixed = [job_id for job_id, _ in candidates if job_id.startswith(job)]
    if len(prefixed) > 1:
        raise UsageError(
            f"{job!r} matches {len(prefixed)} jobs: {', '.join(prefixed[:5])}", "use a longer prefix of the job id"
        )
    if not prefixed:
        raise NotFoundError(f"job {job!r} not found", "list jobs with `zrun ls`")
    return prefixed[0]


def find_by_slurm_job(job: str | None, entries: list[registry.RunEntry]) -> str | None:
    """Return the newest run of a Slurm job. Raises UsageError for an array with several runs."""
    # A Slurm job is named like 12, or 12_3 in an array. A run that has this number as its name takes precedence.
    if not job or not job.replace("_", "").isdecimal() or any(entry.name == job for entry in entries):
        return None

    run_by_task: dict[str, str] = {}
    for entry in entries:
        record = slurm_record.read(RunFolder(entry.folder))
        if record is not None and job in {record["job"], record["job"].partition("_")[0]}:
            run_by_task.setdefault(record["job"], entry.job)
    if len(run_by_task) > 1:
        raise UsageError(
            f"Slurm job {job} is an array of {len(run_by_task)} runs", f"name a task, such as {min(run_by_task)}"
        )
    return next(iter(run_by_task.values()), None)
