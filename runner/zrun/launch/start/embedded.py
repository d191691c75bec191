"""Prepares a run that gets a supervisor and a coordinator of its own. Job files and commands both come here.

The caller calls `prepare_run`, then `PreparedRun.start`, and follows the job. If a job file's run fails, it calls
`switch_to_earlier_run`.

The launch's *origin*, which is the job file or the command, chooses the run. The `folder` of its RunChoice is an
existing run to use, or None for a new one.
"""

import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from zrun.client import registry, slurm_commands, slurm_record
from zrun.client.lookup import is_supervised
from zrun.client.stored import check_own
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.host import atomic_files
from zrun.core.host.trust import describe_foreign_ownership
from zrun.core.resume_point import SavedWork
from zrun.core.run_dir import RunFolder
from zrun.core.stdio import say
from zrun.core.storage import reads
from zrun.core.strings.secret_references import reveal_variables
from zrun.core.task_files import task_number_file
from zrun.formats import other_runs
from zrun.launch import holders, lost_runs, runs, slurm_runs
from zrun.launch.choice.records import RunChoice
from zrun.launch.code_copies import providing
from zrun.launch.job_file import JobFile
from zrun.launch.observer import RunObserver, has_unfinished_launch
from zrun.launch.repeats.saved_work import find_saved_work
from zrun.launch.same_command import Command
from zrun.launch.start import credentials
from zrun.launch.start.access_token import place_token, secure_token
from zrun.launch.start.buckets import describe_unsure_lease
from zrun.launch.start.checkpoint_dir import check_checkpoints, check_not_in_use
from zrun.launch.start.continued import continue_run
from zrun.launch.start.plan_check import check_plan
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.backend import Backend
from zrun.launch.supervisor.backend import write as write_backend
from zrun.launch.supervisor.run_lease import LeaseNames, RunLease
from zrun.launch.supervisor.start import StartedSupervisor, request_resume, start_supervisor
from zrun.spec.job import JobSpec, spec_to_dict
from zrun.spec.write import to_yaml

_LOCK_TIMEOUT_S: Final = 10.0

Origin = JobFile | Command
"""What has asked for the launch. It chooses the run, and records itself there."""


@dataclass(frozen=True, slots=True)
class PreparedRun:
    """A run whose directory is ready.

    Attributes:
        spec: The job, with what it keeps from the run that it continues.
        heading: Says what starts.
        start: Starts the supervisor. Other launches in the same runs directory wait until it has been called.

    """

    spec: JobSpec
    folder: RunFolder
    choice: RunChoice
    heading: str
    start: Callable[[], StartedSupervisor]


def prepare_run(
    spec: JobSpec, origin: Origin, backend: Backend, observer: RunObserver, *, token: str, is_local: bool
) -> PreparedRun | None:
    """Choose the run and write the job into it. Return None if the run has already succeeded. Raises UsageError.

    Args:
        spec: The job.
        origin: The job file or the command that has asked for the launch.
        backend: How the agents are started.
        observer: Under `zrun bash train.sh`, where train.sh makes this launch, it tells the outer zrun of the run.
        token: If not empty, an access token that other nodes already have. It replaces the run's own.
        is_local: Whether the ranks run on this machine.

    """
    with ExitStack() as lock, slurm_commands.Answers().in_use() as answers:
        _wait_for_predecessor(spec, origin)
        choice = _lock_and_choose(origin, lock, answers)
        announce_choice(choice)
        if choice.needs_no_start:
            return None
        _check_checkpoint_dir(spec, origin, choice)

        command = origin if isinstance(origin, Command) else None
        if choice.folder is None:
            spec = providing.for_new_run(spec, origin.runs_dir, command)
        folder = choice.folder or create_run(spec, origin)
        lease = _take_run(spec, folder, choice)
        lock.callback(lease.release)  # in case of an error; by the start, the supervisor has it
        if choice.folder is not None:  # its earlier processes are gone now, so their code may change
            is_requeue = choice.is_requeue or (origin.slurm is not None and origin.slurm.requeue_count > 0)
            is_by_scheduler = is_requeue or choice.is_submitted
            spec = providing.for_earlier_run(spec, folder, is_renewed=not is_by_scheduler, command=command)
        is_new = choice.folder is None or _is_only_submitted(choice, folder)
        given_spec = spec
        spec = credentials.withhold(folder, spec)
        if is_new:
            choice = replace(choice, folder=None)  # for the heading and the caller: no earlier run is continued
            secure_token(folder, token)
        else:
            spec = continue_run(spec, origin, folder, choice, token)

        # Whether the run has waited for this allocation of its own Slurm job, after a submission or a requeue. This
        # must be asked before `_record_launch` notes that the allocation has begun it.
        is_same_slurm_job = slurm_runs.is_left_to_us(folder)
        _store_job(spec, folder, backend)
        _record_launch(origin, folder, choice, is_new=is_new)
        _register(spec, folder, observer, keeps_place=is_same_slurm_job)

        token_warning = place_token(folder, spec, backend)
        # A command warns for all its launches, and the first task of srun for all tasks.
        if observer.host is None and slurm_runs.own_task_number(spec) in ("", "0"):
            for warning in filter(None, (token_warning, describe_unsure_lease(folder, spec.checkpoint.dir))):
                say(f"zrun: warning: {warning}")
        is_explained = origin.fresh or (choice.message and origin.resume is None)
        if is_new and not is_explained and (notice := lost_runs.describe_left_checkpoints(folder, spec)):
            say(f"zrun: {notice}")
        _print_notices(spec, folder, backend)
        check_plan(given_spec, folder, here=is_local)  # prints the warnings of `zrun plan`

        heading = f"{folder.job}: {_describe_start(spec, origin, choice)} in {folder.root}"
        if observer.activity:
            heading += f", {observer.activity}"

        # A task's own job may be discarded with its coordinator and its agent, so it borrows neither.
        parent_run = None if slurm_runs.own_task_number(spec) else observer.host
        # The lock is kept until the run is live, or a second launch would take the run for an interrupted one.
        start = make_starter(folder, lock.pop_all().close, parent_run)
        return PreparedRun(spec, folder, choice, heading, partial(hand_over, lease, start))


def _wait_for_predecessor(spec: JobSpec, origin: Origin) -> None:
    """Find out whether the run to continue is live. That can take minutes, so it precedes the launch lock."""
    has_leases = LeaseNames.of(RunFolder(origin.runs_dir / spec.name), spec.checkpoint.dir).all
    # The many tasks of an srun must start quickly. The job that they join waits for its own predecessor.
    if has_leases and not slurm_runs.own_task_number(spec) and (folder := origin.find_predecessor()):
        holders.wait_until_known(folder)


def _take_run(spec: JobSpec, folder: RunFolder, choice: RunChoice) -> RunLease:
    checkpoint_dir = "" if slurm_runs.own_task_number(spec) else spec.checkpoint.dir  # as in `RunLease.inherit`
    return holders.take_run(folder, checkpoint_dir, is_fenced=choice.was_killed_by_slurm)


def hand_over(lease: RunLease, start: Callable[[], StartedSupervisor]) -> StartedSupervisor:
    """Start the supervisor, which goes on with the launch's leases."""
    lease.hand_over()
    return start()


def _lock_and_choose(origin: Origin, lock: ExitStack, answers: slurm_commands.Answers) -> RunChoice:
    """Take the launch lock, and choose the run. To ask Slurm, which may be slow, release the lock and begin again."""
    answers.refuses_new = True
    task = "" if origin.resume else slurm_runs.own_task_number(origin.spec)  # `--resume=JOB` may name any task's run
    while True:
        lock.enter_context(runs.launch_lock(origin.runs_dir, task))
        try:
            _ask_for_records(origin)
            choice = _choose_run(origin)
        except slurm_commands.UnaskedError as query:
            lock.close()
            query.ask()
        else:
            answers.refuses_new = False
            return choice


def _ask_for_records(origin: Origin) -> None:
    """Make the queries of `_record_launch` in advance, because that cannot begin again."""
    if not slurm_runs.own_task_number(origin.spec):
        slurm_runs.describe_enclosing_job()
    if isinstance(origin, Command):
        origin.find_twins()


def _choose_run(origin: Origin) -> RunChoice:
    """Have the origin choose a run that may be used."""
    choice = reject_other_users_run(origin.choose(), is_asked=origin.resume is not None)
    if choice.folder is not None and not choice.needs_no_start:
        slurm_runs.check_not_stopped(choice.folder)
    return choice


def announce_choice(choice: RunChoice) -> None:
    if choice.message:
        say(f"zrun: {choice.message}")
    if choice.warning:
        say(f"zrun: warning: {choice.warning}")


def reject_other_users_run(choice: RunChoice, *, is_asked: bool) -> RunChoice:
    """Return `choice`, or the choice of a new run if the chosen run is *foreign*: another user owns some of its files.

    `is_asked` means that the user has given `--resume`. A foreign run then raises UsageError.
    """
    if choice.folder is None or not (why := describe_foreign_ownership(choice.folder.root)):
        return choice
    if is_asked:
        check_own(choice.folder)  # raises the error
    return RunChoice(None, f"warning: {choice.folder.job} is not resumed, because {why}; starting a new run")


def _check_checkpoint_dir(spec: JobSpec, origin: Origin, choice: RunChoice) -> None:
    """Raise UsageError if the job must not use its checkpoint folder, as when that has another run's checkpoints."""
    # With `--on slurm`, this launch repeats one that was submitted earlier, perhaps to resume a run.
    submission = slurm_record.read_submission(choice.folder) if choice.folder and choice.is_submitted else None
    is_submitted_resume = submission is not None and bool(submission["resumed_spec"])
    # `--fresh` allows another run's checkpoints there. So does a resume, because its run may have begun with `--fresh`.
    allows_other_runs = origin.fresh or is_submitted_resume
    check_checkpoints(
        spec.checkpoint,
        spec.name,
        choice.folder.job if choice.folder else None,
        fresh=allows_other_runs,
        variables=reveal_variables(env.select(spec.secrets) | spec.env),
        advise=origin.resume_advice if isinstance(origin, Command) else None,
    )
    if not slurm_runs.own_task_number(spec):
        check_not_in_use(spec.checkpoint, origin.runs_dir, choice.folder.job if choice.folder else None)


def create_run(spec: JobSpec, origin: Origin) -> RunFolder:
    folder = runs.make_folder(origin.runs_dir, spec.name)
    try:
        secure_token(folder)
    except UsageError:
        shutil.rmtree(folder.root, ignore_errors=True)
        raise
    if origin.fresh:
        request_resume(folder, {"fresh": True})  # a new run's first coordinator also reads this
    return folder


def _is_only_submitted(choice: RunChoice, folder: RunFolder) -> bool:
    """Whether the run is new although its directory exists.

    With `--on slurm`, zrun creates the directory when it submits the batch script. The launch is then repeated in the
    allocation, where its choice `is_submitted`.
    """
    return choice.is_submitted and not (reads.exists(folder.journal) or reads.exists(folder.verdict_file))


def _store_job(spec: JobSpec, folder: RunFolder, backend: Backend) -> None:
    if task := slurm_runs.own_task_number(spec):
        atomic_files.write_bytes(task_number_file(folder), task.encode())  # before the other tasks can find the run
    runs.write_job(folder, spec_to_dict(spec), to_yaml(spec), slurm_job.from_env())
    write_backend(folder, backend)


def _record_launch(origin: Origin, folder: RunFolder, choice: RunChoice, *, is_new: bool) -> None:
    """Record the run's origin, and its Slurm allocation if any, so that a later launch can recognize the run."""
    if isinstance(origin, Command):
        origin.record(folder, unasked=choice.is_implicit_resume)
        # Most tasks join another job. The viewer of any other completes its record.
        slurm_runs.begin(folder, asks_slurm=not slurm_runs.own_task_number(origin.spec))
    else:
        origin.record(folder, is_new=is_new, is_submitted=choice.is_submitted)
        slurm_runs.begin(folder, origin.submission)


def _register(spec: JobSpec, folder: RunFolder, observer: RunObserver, *, keeps_place: bool) -> None:
    """Let subcommands such as `zrun status` find the run, and tell the observer of it.

    Registering makes the run the newest, which is the one that a plain `zrun stop` means. A run that merely leaves
    Slurm's queue should not become that. So with `keeps_place`, a run that is already registered keeps its entry.
    """
    # The parent is the job that runs the command above this launch, if there is one. The registry calls it `host`.
    parent_job = observer.host.job if observer.host else ""
    keeps_entry = keeps_place and any(
        (entry.job, entry.host) == (folder.job, parent_job) for entry in registry.list_runs()
    )
    if not keeps_entry:
        registry.register(folder.job, spec.name, folder.root, host=parent_job)
    observer.on_run_chosen(folder)


def _print_notices(spec: JobSpec, folder: RunFolder, backend: Backend) -> None:
    if spec.observe:
        say("zrun: observing only: crashes and hangs are reported, and no rank is killed or restarted")
    # A backend with nothing but an address starts a single local agent.
    if spec.nodes_min > 1 and backend == Backend(backend.host):
        say(
            f"zrun: the job needs {spec.nodes_min} nodes and one was started. Add local nodes with `zrun agent "
            f"--embedded {folder.root} --node NAME`; to use other machines, run `zrun coordinator` and `zrun "
            "launch --coordinator URL`"
        )


def _describe_start(spec: JobSpec, origin: Origin, choice: RunChoice) -> str:
    """Say what the launch does, for the heading.

    A job may run a shell script that launches trainings of its own. Those can resume although this run is new, so the
    heading does not call it new while one of them is unfinished.
    """
    if choice.folder is not None:
        return "resuming" if find_saved_work(choice.folder) is SavedWork.CERTAIN else "a new attempt"
    if spec.may_run_own_launcher and not origin.fresh and has_unfinished_launch(origin.runs_dir, spec.name):
        return "running the command again"
    return "a new run"


def make_starter(
    folder: RunFolder, begun: Callable[[], None], parent_run: RunFolder | None = None
) -> Callable[[], StartedSupervisor]:
    """Return a function that starts the supervisor.

    `begun` is called once the supervisor holds its lock, at which point other launches see the run as live.
    `parent_run` is the run whose command has made this launch, if any.
    """

    def start() -> StartedSupervisor:
        try:
            supervisor = start_supervisor(folder, parent_run)
            deadline = time.monotonic() + _LOCK_TIMEOUT_S
            while not is_supervised(folder) and supervisor.poll() is None and time.monotonic() < deadline:
                time.sleep(0.02)
            return supervisor
        finally:
            begun()

    return start


def switch_to_earlier_run(job_file: JobFile, folder: RunFolder) -> JobFile | None:
    """If the failed run in `folder` has given way to an earlier run, return a JobFile that resumes the earlier run.

    A launch cannot always tell that it repeats an earlier run's training, and then starts a new run. A rank that
    recognizes the training makes the new run *give way*: it notes the earlier run's id, and fails.
    """
    job = other_runs.read_match(folder)
    if not job:
        return None

    say(f"zrun: the script has begun the training of {job}, so that run continues in place of {folder.job}")

    # Delete the failed run, unless it has kept files of the user's. Under Slurm it stays too, because the command that
    # has submitted the batch script may still be reading it.
    has_users_files = any(reads.glob(folder.root / "preserved", "*"))
    may_still_be_read = job_file.slurm is not None
    if not (has_users_files or may_still_be_read):
        shutil.rmtree(folder.root, ignore_errors=True)
    return replace(job_file, resume=job, submission=slurm_record.read_submission(folder))
