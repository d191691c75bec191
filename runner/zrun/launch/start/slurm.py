"""Submits a batch script, and gives each of its tasks a run that waits for the allocation.

`submit` serves `zrun launch --on slurm`. A *task* is a task of a job array, and any other job has one task.

    1. Choose each task's run: a new one, or an earlier one's `folder`. A run that Slurm still has needs no start.
    2. Render the script, create the new runs' directories, and call sbatch.
    3. Record the Slurm job in each run, with a Submission from which `resubmit` repeats the call for `zrun resume`.

The launch lock is held throughout. The allocation takes that lock too, so it cannot look for its run before step 3
(launch/slurm_runs.py). A run that continues keeps its spec.json and its verdict until the allocation begins.
"""

import shutil
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from zrun.client import registry, slurm_commands, slurm_queue, slurm_record
from zrun.client.slurm_record import SlurmRecord, Submission
from zrun.client.stored import find_code_copy, read_spec
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.run_dir import RunFolder
from zrun.core.stdio import say
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list
from zrun.launch import runs
from zrun.launch.choice.records import RunChoice
from zrun.launch.code_copies import providing
from zrun.launch.job_file import JobFile
from zrun.launch.start import credentials
from zrun.launch.start.access_token import renew_token
from zrun.launch.start.checkpoint_dir import check_checkpoints
from zrun.launch.start.continued import note_allowed_code
from zrun.launch.start.embedded import announce_choice, create_run, reject_other_users_run
from zrun.launch.supervisor.slurm_job import SlurmJob
from zrun.render import slurm, slurm_flags
from zrun.render.target import RenderRequest
from zrun.spec.job import (
    CodeCopy,
    JobSpec,
    keep_data_limit,
    keep_milestones,
    keep_seeding,
    spec_from_dict,
    spec_to_dict,
)
from zrun.spec.secret_values import hide_credentials
from zrun.spec.write import to_yaml


@dataclass(frozen=True, slots=True)
class _AcceptedJob:
    """A job that sbatch has accepted."""

    id: str
    cluster: str
    facts: dict[str, str]
    """The fields of `scontrol show job`."""

    def record_in(self, folder: RunFolder, task: str, submission: Submission) -> None:
        """Record that this Slurm job holds the run, and register the run as the newest."""
        record = SlurmRecord(
            job=f"{self.id}_{task}" if task else self.id,
            cluster=self.cluster,
            origin=slurm_commands.origin_of(self.facts),
            restarts=None,  # no allocation has begun the run yet
            log="" if task else self.facts.get("StdOut", ""),
            submission=submission,
        )
        slurm_record.withdraw_stop(folder)  # an earlier `zrun stop` must not end this submission
        slurm_record.write(folder, record)
        renew_token(folder)
        folder.spec_json.touch()  # its mtime determines the newest run
        registry.register(folder.job, submission["spec"]["name"], folder.root)
        say(f"zrun: Slurm job {record['job']}; `zrun stop {folder.job}` stops it, in the queue or after a save")


def list_tasks(spec: JobSpec) -> list[str]:
    """Return the tasks of the job's array. Any other job has the one task ""."""
    array = slurm_flags.job_options(spec).get("--array") or env.get("SBATCH_ARRAY_INX")
    return slurm_flags.array_tasks(array) if array else [""]


def submit(request: RenderRequest, job_files: Sequence[JobFile], agent_flags: list[str]) -> list[RunFolder]:
    """Submit the job, unless Slurm has it already, and return its runs. `job_files` has one entry for each task."""
    with runs.launch_lock(job_files[0].runs_dir):
        if len(job_files) > 1:
            job_files = _assign_earlier_runs(job_files)
        # A new run replaces one that has files of another user, unless `--resume` makes that an error.
        choices = [
            reject_other_users_run(job_file.choose(), is_asked=job_file.resume is not None) for job_file in job_files
        ]
        planned = list(zip(job_files, choices, strict=True))
        # One call of sbatch submits the whole array, so it would duplicate any task that Slurm still has.
        if any(choice.needs_no_start for choice in choices):
            return [_announce_submitted(job_file, choice) for job_file, choice in planned if choice.needs_no_start]

        for job_file, choice in planned:
            announce_choice(choice)
            continued_job = choice.folder.job if choice.folder else None
            check_checkpoints(job_file.spec.checkpoint, job_file.spec.name, continued_job, fresh=job_file.fresh)

        script = _render(request)
        planned = _with_copies(planned)
        folders = [choice.folder or create_run(job_file.spec, job_file) for job_file, choice in planned]
        try:
            accepted = _sbatch(script, slurm_flags.sbatch_arguments(request.spec))
        except (UsageError, KeyboardInterrupt):
            # Remove only the directories that were created above.
            for folder in set(folders) - {choice.folder for choice in choices}:
                shutil.rmtree(folder.root, ignore_errors=True)
            for job_file, choice in planned:
                if choice.folder is None:
                    providing.discard_new(job_file.spec)
            raise

        for (job_file, choice), folder in zip(planned, folders, strict=True):
            task = job_file.task
            spec = credentials.withhold(folder, job_file.spec)
            if choice.folder is not None:
                note_allowed_code(folder, spec_to_dict(spec))
            else:
                job = SlurmJob(accepted.id, requeue_count=0, array_task=task)
                runs.write_job(folder, spec_to_dict(spec), to_yaml(spec), job)
            job_file.additions.write(folder)  # what the command line and the shell add to the job file
            accepted.record_in(folder, task, _describe_submission(spec, request.file, agent_flags))
        return folders


def _with_copies(planned: list[tuple[JobFile, RunChoice]]) -> list[tuple[JobFile, RunChoice]]:
    """Copy the code now, if the job asks for that, since it may change in the queue. An array's tasks share a copy."""
    copies: dict[object, CodeCopy | None] = {}
    with_copies = []
    for job_file, choice in planned:
        spec = job_file.spec
        key = spec.workdir if choice.folder is None else find_code_copy(choice.folder)
        if key not in copies and choice.folder is None:
            copies[key] = providing.for_new_run(spec, job_file.runs_dir).code_copy
        elif key not in copies and choice.folder is not None:
            copies[key] = providing.for_earlier_run(spec, choice.folder, is_renewed=True).code_copy
        spec = msgspec.structs.replace(spec, copy_code=copies[key] is not None, code_copy=copies[key])
        with_copies.append((replace(job_file, spec=spec), choice))
    return with_copies


def resubmit(folder: RunFolder, before: Submission, spec: JobSpec, rollback: dict[str, Any], zrun: str) -> None:
    """Submit a run again, with its own job and options of sbatch. The caller holds the launch lock."""
    # Use the first submission's SBATCH_* variables in place of this shell's. A value of None unsets a variable.
    env.set_or_unset(dict.fromkeys(_sbatch_variables()) | before["variables"])
    flags = (*before["agent_flags"], "--run-dir", str(folder.root.parent), f"--resume={folder.job}")
    script = _render(RenderRequest(spec, Path(before["file"]), zrun, flags))

    last_slurm_job = runs.read_slurm_job(folder)
    task = last_slurm_job.array_task if last_slurm_job else ""
    arguments = slurm_flags.sbatch_arguments(spec)
    if task:
        arguments.append(f"--array={task}")
    accepted = _sbatch(script, arguments, before["folder"] if reads.is_folder(Path(before["folder"])) else None)

    note_allowed_code(folder, spec_to_dict(spec))
    submission = before.copy()
    submission["resumed_spec"] = spec_to_dict(spec)
    submission["rollback"] = rollback
    accepted.record_in(folder, task, submission)


def _assign_earlier_runs(job_files: Sequence[JobFile]) -> list[JobFile]:
    """Assign each task of an array its earlier runs, so that not every task has to read every run directory."""
    by_task: dict[tuple[str, str], list[RunFolder]] = defaultdict(list)
    for folder in runs.find_runs_where(job_files[0].runs_dir, lambda _: True):
        if job := runs.read_slurm_job(folder):
            by_task[read_spec(folder)["name"], job.array_task].append(folder)
    return [replace(job_file, candidates=by_task[job_file.spec.name, job_file.task]) for job_file in job_files]


def _announce_submitted(job_file: JobFile, choice: RunChoice) -> RunFolder:
    """Say that Slurm has the run already, warn of changed settings that it will ignore, and return its directory."""
    folder = choice.folder
    assert folder is not None
    announce_choice(choice)

    submission = slurm_record.read_submission(folder)
    stored_spec = submission["spec"] if submission else {}
    kept = keep_milestones(keep_seeding(job_file.spec, stored_spec), stored_spec)
    current_spec = spec_to_dict(hide_credentials(keep_data_limit(kept, stored_spec))[0])
    del current_spec["code_copy"]
    # The round trip fills in the defaults of any fields that the stored spec lacks.
    submitted_spec = spec_to_dict(hide_credentials(spec_from_dict(stored_spec))[0]) if submission else current_spec
    if changed := [field for field in current_spec if current_spec[field] != submitted_spec[field]]:
        say(
            f"zrun: warning: {folder.job} keeps the {format_list(changed, 5)} of its submission; "
            f"to change it, give `zrun stop {folder.job}`, and launch with --resume={folder.job}"
        )
    return folder


def _describe_submission(spec: JobSpec, file: Path, agent_flags: list[str]) -> Submission:
    return Submission(
        spec=spec_to_dict(spec),
        file=str(file),
        folder=str(Path.cwd()),
        variables=_sbatch_variables(),
        agent_flags=agent_flags,
        resumed_spec={},
        rollback={},
    )


def _sbatch_variables() -> dict[str, str]:
    variables = {name: value for name, value in env.snapshot().items() if name.startswith("SBATCH_")}
    variables.pop("SBATCH_EXPORT", None)  # it may hold the values of secrets
    return variables


def _render(request: RenderRequest) -> str:
    """Return the batch script, and print its hints. SBATCH_* variables supply options that the job file lacks."""
    in_job_file = slurm_flags.job_options(request.spec)
    inherited = {option: env.get(name) for name, option in slurm_flags.VARIABLES.items() if option not in in_job_file}
    options = tuple(f"{option}={value}" for option, value in inherited.items() if value)
    script = slurm.render(replace(request, scheduler_options=options))
    for hint in script.hints:
        say(f"zrun: {hint}")
    return script.text


def _sbatch(script: str, arguments: Sequence[str], workdir: str | None = None) -> _AcceptedJob:
    sbatch = slurm_commands.run("sbatch", "--parsable", *arguments, text=script, workdir=workdir)
    if sbatch.returncode:
        # The code 127 means that sbatch could not be run.
        hint = "use `--on slurm` on a machine where sbatch and `scontrol ping` work" if sbatch.returncode == 127 else ""
        raise UsageError(sbatch.stderr.strip() or f"sbatch exited with {sbatch.returncode}", hint)

    # The last line is `JOB` or `JOB;CLUSTER`. A site's wrapper of sbatch may print other lines before it.
    job, _, cluster = sbatch.stdout.strip().rpartition("\n")[2].partition(";")
    facts = slurm_commands.describe(job, cluster, slurm_queue.ANSWER_S)
    return _AcceptedJob(job, cluster or slurm_queue.QUEUE.local_cluster(), facts)
