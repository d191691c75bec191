"""`zrun launch`: loads a job file, has its run started or submitted, and follows it.

`launch` loads the job, warns about what will have no effect, and then takes one of four ways:

    --on slurm, outside an allocation   create the run, and submit a batch script that runs this command again
    --on kubernetes                     run as one pod of a rendered job
    --coordinator                       submit the job to a standing coordinator, and follow it
    otherwise                           `launch_embedded`: start a coordinator and agents for this job, and follow it

The launch itself is in launch/start/, and the terminal output is in cli/launcher/follow.py.

A JobInput is the file with the options that change it, and loads the JobSpec. A JobFile adds what is needed to choose
between a new run and an earlier one. `launch_embedded` also serves commands without a job file, so its `origin` is a
JobFile or a Command. A Backend says how the agents are started, and the Viewer shows the job until it ends.
"""

import os
import signal
import sys
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

import click
import msgspec

from zrun.cli.commands.job_files.render import find_executable
from zrun.cli.job_options import JobInput, export_secrets, job_options
from zrun.cli.launcher import inherited
from zrun.cli.launcher.allocation import code_for_slurm, default_target, fit_to_allocation, select_backend
from zrun.cli.launcher.follow import Viewer
from zrun.cli.launcher.passthrough import Passthrough
from zrun.cli.launcher.task_job import JoinListener
from zrun.cli.options import FILE, FOLDER, allow_changed_option, json_option
from zrun.cli.output import console
from zrun.cli.output.rank_output import LocalRanks
from zrun.client import credential_store, slurm_record, unlisted_runs
from zrun.client.lookup import Target
from zrun.client.runs_folder import default_runs_folder, sharing_notice
from zrun.client.stored import read_state
from zrun.core import env, split_runs, support
from zrun.core.errors import Exit, SpecError, UsageError
from zrun.core.states import JobState
from zrun.core.strings.secret_references import replace_secrets_with_references, resolve_secret_references
from zrun.decisions.hang.timeout_conflicts import check_job_timeouts
from zrun.formats import other_runs
from zrun.launch import command_record, lost_runs, runs, runs_on_volume, slurm_runs
from zrun.launch.job_file import JobFile
from zrun.launch.node_access import JoinWatch
from zrun.launch.observer import RunObserver, has_only_launched, is_needless_stage
from zrun.launch.start import credentials
from zrun.launch.start.cluster import submit_run
from zrun.launch.start.embedded import Origin, PreparedRun, prepare_run, switch_to_earlier_run
from zrun.launch.start.unused_fields import Way, find_unused
from zrun.launch.stop_requests import to_numbers
from zrun.launch.streams.layout import Layout
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.backend import Backend
from zrun.launch.task_signals import TaskSignals
from zrun.spec import file_credentials
from zrun.spec.copied_job import in_project, path_in_copy
from zrun.spec.host_check import with_active_python
from zrun.spec.job import JobSpec, spec_from_dict, spec_to_dict
from zrun.spec.load import read_source
from zrun.spec.secret_values import hide_credentials
from zrun.spec.write import to_yaml


@dataclass(frozen=True, slots=True)
class LaunchOptions:
    """Launch options that are not part of the job spec."""

    detach: bool = False
    as_json: bool = False
    backend_name: str = "local"
    agent_command_prefix: str | None = None
    """Command prefix that starts an agent on every node, in shell syntax."""
    agent_zrun: str = ""
    backend: Backend | None = None
    """Replaces the backend that `backend_name` selects."""
    token: str = ""
    """The run's token, if other nodes already have it."""
    shown_ranks: LocalRanks | None = None
    """Whose output to show instead of rank 0's."""
    output_layout: Layout | None = None
    """In the torchrun form, where the ranks' streams go. None shows their logs with a prefix."""
    join_timeout_s: float | None = None
    """Set if other nodes join by themselves."""
    observer: RunObserver = field(default_factory=RunObserver)
    """Is told which run the launch has chosen."""


_HELP_SECTIONS: Final = {
    "Change the job": ("--set", "--env", "--env-file", "--copy-code", "--observe", "--capture-loop"),
    "Choose the run": ("--fresh", "--resume", "--allow-changed", "--run-dir"),
    "Run on several nodes": ("--on", "--agents", "--agent-zrun"),
    "Submit to a coordinator": ("--coordinator", "--attach", "--once"),
}


class _LaunchCommand(click.Command):
    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        title_by_flag = {flag: title for title, flags in _HELP_SECTIONS.items() for flag in flags}
        sections: dict[str, list[tuple[str, str]]] = {title: [] for title in (*_HELP_SECTIONS, "Other options")}
        for parameter in self.get_params(ctx):
            if isinstance(parameter, click.Option) and (record := parameter.get_help_record(ctx)):
                sections[title_by_flag.get(parameter.opts[-1], "Other options")].append(record)

        for title, records in sections.items():
            with formatter.section(title):
                formatter.write_dl(records, col_max=20)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        # `--resume` takes a value only after `=`. click would take the job file for one.
        end = args.index("--") if "--" in args else len(args)
        options = ["--resume=" if word == "--resume" else word for word in args[:end]]
        return super().parse_args(ctx, [*options, *args[end:]])


@click.command(cls=_LaunchCommand)
@click.argument("file", type=FILE)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@click.option("-d", "--detach", is_flag=True, help="Run in the background and print the job id.")
@job_options
@click.option(
    "--copy-code", is_flag=True, help="Run in a copy of the project, so that later edits do not reach the job."
)
@click.option("--observe", is_flag=True, help="Only report crashes and hangs; kill, restart, seed and save nothing.")
@click.option("--capture-loop", is_flag=True, help="Experimental: save and resume a plain loop with all its variables.")
@click.option("--fresh", is_flag=True, help="Start a new run instead of resuming.")
@click.option(
    "--resume",
    metavar="[=JOB]",
    help="Also resume a run that was stopped or has failed. --resume=JOB resumes that run, even with other arguments.",
)
@allow_changed_option
@click.option(
    "--on",
    type=click.Choice(["local", "slurm", "ssh", "kubernetes"]),
    help="Where to run (default: local, or slurm for a multi-node job in an allocation). "
    "kubernetes is for rendered pods.",
)
@click.option(
    "--agents", metavar="COMMAND", help="Command prefix that starts one agent per node, for example 'srun ...'."
)
@click.option("--agent-zrun", metavar="PATH", default="", help="The zrun command for agents, such as a container's.")
@click.option("--run-dir", type=FOLDER, help="Parent of the run directories (default: runs/ next to FILE).")
@click.option("--coordinator", metavar="URL", help="Submit the job to this coordinator.")
@click.option("--attach", is_flag=True, help="With --coordinator: follow the job if it is already running.")
@click.option(
    "--once",
    metavar="KEY",
    default="",
    help=(
        "With --coordinator: if a job with this key has finished, return its exit code. For schedulers that "
        "repeat a command."
    ),
)
@click.option("--stdin", is_flag=True, help="Read the text of FILE from standard input, as a rendered script does.")
@click.option("--dry-run", is_flag=True, help="Print the resolved job file and exit.")
@json_option
def launch(
    file: Path,
    arguments: tuple[str, ...],
    detach: bool,
    variables: tuple[str, ...],
    env_files: tuple[Path, ...],
    overrides: tuple[str, ...],
    copy_code: bool,
    observe: bool,
    capture_loop: bool,
    fresh: bool,
    resume: str | None,
    allow_changed: tuple[str, ...],
    on: str | None,
    agents: str | None,
    agent_zrun: str,
    run_dir: Path | None,
    coordinator: str | None,
    attach: bool,
    once: str,
    stdin: bool,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Run the job in FILE and follow its output. Resumes the last run if it was interrupted or preempted.

    Arguments after -- are appended to the script's arguments.
    """
    # `resume` is None without the option, "" for a bare --resume, and an id for --resume=JOB.
    if fresh and resume is not None:
        raise UsageError("--fresh contradicts --resume", "keep one of the two")

    if resume and unlisted_runs.is_path(resume):
        entry = unlisted_runs.find_by_path(resume)
        resume = entry.job
        run_dir = entry.folder.parent

    allocation = slurm_job.from_env()
    # The batch script of `zrun resume` runs the run's stored job, and does not read the file.
    if allocation and resume and run_dir and (resumed := _find_resumed_job(run_dir)):
        options = LaunchOptions(backend_name="slurm", agent_command_prefix=agents, agent_zrun=agent_zrun)
        return launch_embedded(resumed, JobFile(run_dir, resumed, allocation, resume=resume), options)

    overrides = (*overrides, *_flag_overrides(copy_code=copy_code, observe=observe, capture_loop=capture_loop))
    # Normally this is None, and the text is read from the file.
    text = sys.stdin.read() if stdin else _find_earlier_text(file, run_dir)
    job_input = JobInput.read(file, env_files, text, variables=variables, overrides=overrides, arguments=arguments)
    spec = _load(job_input, run_dir, allow_changed)
    export_secrets(spec, job_input.from_files)
    if dry_run:
        _print_spec(hide_credentials(spec)[0], as_json=as_json)
        return Exit.DONE
    spec = credentials.supply(spec)  # the file may be a copy of a run's job.yaml

    if on is None:
        on = "local" if agents else default_target(spec)
    address = coordinator or env.get(env.COORDINATOR)
    options = LaunchOptions(
        detach=detach, as_json=as_json, backend_name=on, agent_command_prefix=agents, agent_zrun=agent_zrun
    )
    _warn_of_unused_fields(spec, options, address)

    agents_have_own_zrun = agent_zrun or on == "kubernetes" or address
    if not agents_have_own_zrun:
        # Let the ranks use this shell's Python, in case zrun is installed apart from it.
        spec = with_active_python(spec, env.snapshot())
    is_embedded = on != "kubernetes" and not address
    if spec.copy_code and not is_embedded:
        why = "copy_code works neither with a standing coordinator nor with --on kubernetes"
        raise UsageError(why, "remove it, and give the job a checkout or an image of its own")
    is_submitted = not is_embedded or (on == "slurm" and allocation is None)
    runs_dir = choose_runs_folder(
        file.absolute().parent, run_dir, None if is_submitted else spec, resume, has_token=is_embedded
    )
    additions = job_input.additions(spec)  # what the command line and this shell have added to the job file

    if on == "slurm" and allocation is None:
        return _submit_to_slurm(
            job_input, JobFile(runs_dir, spec, fresh=fresh, resume=resume, additions=additions), options
        )

    spec = inherited.inherit_non_utf8(spec)
    _warn_of_settings(spec)
    if is_embedded:  # a cluster keeps its runs itself
        warn_of_lost_runs(runs_dir, is_chosen=run_dir is not None)
    job_file = JobFile(runs_dir, spec, allocation, fresh=fresh, resume=resume, additions=additions)
    # Keep the file's text, without secrets, for `_find_earlier_text` after a requeue.
    if allocation is not None and not stdin:
        job_file = replace(
            job_file,
            source=(file.absolute(), replace_secrets_with_references(job_input.text, env.select(spec.secrets))),
        )

    if on == "kubernetes":
        from zrun.cli.launcher.kubernetes import run_pod

        return run_pod(job_file, address, once)
    if address:
        target, continued = submit_run(job_file, address, attach=attach, once=once)
        # This viewer does not own the job, so Ctrl-C only detaches it.
        return Viewer(target, owns_job=False, as_json=as_json, detach=detach, has_earlier_attempts=continued).run()
    return launch_embedded(spec, job_file, options)


def _load(job_input: JobInput, run_dir: Path | None, allow_changed: tuple[str, ...]) -> JobSpec:
    """Load the job. If this Slurm job has a copy of the code, use that, since the script may have left the project."""
    options = {"allow_changed": allow_changed, "notify": lambda note: console.say(f"zrun: {note}")}
    file = job_input.file.absolute()
    copy = slurm_runs.find_waiting_copy(run_dir, file) if slurm_job.from_env() else None
    if copy is None:
        return job_input.load(on_this_machine=True, **options)
    file_in_copy = Path(path_in_copy(os.path.normpath(file), copy))
    spec = replace(job_input, file=file_in_copy).load(**options)
    return in_project(spec, copy) if spec.copy_code else job_input.load(on_this_machine=True, **options)


def _flag_overrides(*, copy_code: bool, observe: bool, capture_loop: bool) -> list[str]:
    """Return the `--set` values that these flags stand for."""
    overrides = []
    if copy_code:
        overrides.append("copy_code=true")
    if observe:
        overrides.append("observe=true")
    if capture_loop:
        overrides.append("checkpoint.capture_loop=true")
    return overrides


def _print_spec(spec: JobSpec, *, as_json: bool) -> None:
    if as_json:
        console.put_json(spec_to_dict(spec))
    else:
        console.put_document(to_yaml(spec).rstrip())


def _warn_of_unused_fields(spec: JobSpec, options: LaunchOptions, coordinator: str) -> None:
    allocated_nodes = slurm_job.node_count() if options.backend_name == "slurm" else 0
    way = _find_way(options.backend_name, options.agent_command_prefix, coordinator)
    for text in find_unused(spec, way, allocated_nodes):
        console.say(f"zrun: warning: {text}", "yellow")


def _warn_of_settings(spec: JobSpec) -> None:
    inherited.print_warnings(spec_to_dict(spec))
    for text in check_job_timeouts(spec):
        console.say(f"zrun: warning: {text}")


def _find_resumed_job(runs_dir: Path) -> JobSpec | None:
    """Return the run's own job, if `zrun resume` has submitted the enclosing Slurm job."""
    with runs.launch_lock(runs_dir):
        folder = slurm_runs.find_submitted(runs_dir)
    submission = slurm_record.read_submission(folder) if folder else None
    if submission is None or not submission["resumed_spec"]:
        return None

    spec = credentials.supply(spec_from_dict(submission["resumed_spec"]))
    runs.check_secrets(spec.secret_names)
    return spec


def _find_earlier_text(file: Path, run_dir: Path | None) -> str | None:
    """Return the text that the job file had in this Slurm job's earlier allocations, if it differs from today's."""
    allocation = slurm_job.from_env()
    if allocation is None or not allocation.requeue_count:
        return None

    text = slurm_runs.find_job_file(run_dir or default_runs_folder(file.absolute().parent), file.absolute())
    if text is None:
        return None
    current_text = ""
    with suppress(SpecError):  # the file may be gone
        current_text = read_source(file).text

    change = f"{file} has changed since Slurm job {allocation.id} began"
    names = file_credentials.list_names(text)
    # In a new container, or without a writable home, only the file itself has the values.
    values = credential_store.find(names) | file_credentials.hide(current_text)[1]
    if not values.keys() >= set(names):
        console.say(f"zrun: warning: {change}, which runs it as it is now: its earlier credential is not kept here")
        return None
    text = file_credentials.reveal(text, values)
    if current_text in (text, resolve_secret_references(text, env.snapshot())):
        return None
    console.say(f"zrun: {change}, which runs it as it was then")
    return text


def _submit_to_slurm(job_input: JobInput, job_file: JobFile, options: LaunchOptions) -> int:
    from zrun.cli.launcher.slurm import follow
    from zrun.launch.start import slurm

    spec = job_file.spec
    tasks = slurm.list_tasks(spec)
    if job_file.resume and len(tasks) > 1:
        hint = f"`zrun resume {job_file.resume}` submits its task alone"
        raise UsageError("--resume=JOB names one run, but each task of the array needs its own", hint)

    # Each task of a job array gets a run, and loads the file with its own id. Without an array, the task is "".
    task_job_files = []
    for task in tasks:
        task_spec = spec
        if task:
            variables = env.snapshot() | {"SLURM_ARRAY_TASK_ID": task}
            task_spec = job_input.load(allow_changed=spec.allow_changed, caller_env=variables)
            task_spec = msgspec.structs.replace(task_spec, active_python=spec.active_python)
        task_spec = inherited.inherit_non_utf8(task_spec)
        # Slurm has not assigned a job id yet.
        task_job_files.append(replace(job_file, spec=task_spec, slurm=slurm_job.SlurmJob("", array_task=task)))

    agent_flags = _forward_agent_flags(options)
    request = job_input.for_batch_script(spec, find_executable(), [*_forward_launch_flags(job_file), *agent_flags])
    inherited.print_python(spec_to_dict(spec))  # the batch script inherits this PATH
    return follow(slurm.submit(request, task_job_files, agent_flags), detach=options.detach, as_json=options.as_json)


def _forward_launch_flags(job_file: JobFile) -> list[str]:
    """Return the flags with which the batch script repeats this launch."""
    flags = [f"--allow-changed={key}" for key in job_file.spec.allow_changed]
    if job_file.fresh:
        flags.append("--fresh")
    if job_file.resume is not None:
        flags.append(f"--resume={job_file.resume}")
    return [*flags, "--run-dir", str(job_file.runs_dir)]


def _forward_agent_flags(options: LaunchOptions) -> list[str]:
    flags = []
    if options.agent_command_prefix:
        flags += ["--agents", options.agent_command_prefix]
    if options.agent_zrun:
        flags += ["--agent-zrun", options.agent_zrun]
    return flags


def _find_way(on: str, agents: str | None, coordinator: str) -> Way:
    """Return how the job gets its nodes, which decides which of its fields have no effect."""
    if on == "kubernetes":
        return Way.KUBERNETES
    if on == "slurm" and (slurm_job.from_env() is None or agents):  # zrun's own batch script passes --agents
        return Way.SBATCH
    if on == "local" and not (agents or coordinator):
        return Way.LOCAL
    return Way.GIVEN_NODES


def choose_runs_folder(
    project: Path,
    run_dir: Path | None,
    spec: JobSpec | None = None,
    resume: str | None = None,
    *,
    has_token: bool = True,
) -> Path:
    """Return the parent of the run directories, and tell the user what is surprising about the default.

    `spec` is None for a job that is only submitted from here, and so does not run in this container.
    """
    if run_dir is not None:
        return run_dir.absolute()
    folder = default_runs_folder(project, has_token=has_token)
    if spec is not None and (on_volume := runs_on_volume.choose_folder(folder, spec, resume)):
        console.say(f"zrun: {folder} would end with the container, so runs are stored in {on_volume}")
        return on_volume
    if project_runs := split_runs.find_project_runs(folder):
        if env.get("SLURM_PROCID", "0") == "0":
            console.say(
                f"zrun: warning: the file system of {project} has fixed modes, so the run's token, logs and records "
                f"are stored in {folder}; the default checkpoint.dir stays in {project_runs}",
                "yellow",
            )
    elif folder.parent != project:
        console.say(f"zrun: {project / 'runs'} is not writable, so runs are stored in {folder}")
    elif notice := sharing_notice(folder):
        console.say(f"zrun: {notice}")
    return folder


def warn_of_lost_runs(runs_dir: Path, *, is_chosen: bool) -> None:
    for warning in lost_runs.find_warnings(runs_dir, is_chosen=is_chosen):
        console.say(f"zrun: warning: {warning}", "yellow")


def launch_embedded(spec: JobSpec, origin: Origin, options: LaunchOptions) -> int:
    """Start the job with a coordinator of its own, follow it, and return its exit code.

    1. `prepare_run` lets `origin` choose a new run or an earlier one, and writes the job into its directory. It starts
       nothing, and returns None if that run has already succeeded.
    2. The Viewer calls `run.start`, which starts the supervisor, and shows the job until it ends.
    3. A rank of a new run may recognize an unfinished run's training. It then notes that run's id, and fails.
       `switch_to_earlier_run` returns an origin that resumes that run, with which this function begins again.
    4. Under Slurm, the exit code is adjusted, because PREEMPTED makes the batch script requeue the job.
    """
    if problem := support.os_problem():
        raise UsageError(problem)
    if options.backend_name == "slurm":
        spec = fit_to_allocation(spec)
    backend = options.backend or replace(
        select_backend(options.backend_name, options.agent_command_prefix, spec), program=options.agent_zrun
    )

    run = prepare_run(
        spec, origin, backend, options.observer, token=options.token, is_local=options.backend_name == "local"
    )
    if run is None:
        return Exit.DONE

    # With a fixed port, other nodes join by themselves. The watch stops the job if they do not come.
    join_watch = JoinWatch(run.spec, options.join_timeout_s) if backend.port else None
    code = _follow(run, origin, backend, join_watch, options)
    if code == Exit.FAILED and isinstance(origin, JobFile) and (successor := switch_to_earlier_run(origin, run.folder)):
        return launch_embedded(spec, successor, options)

    if read_state(run.folder) == JobState.SUCCEEDED:
        # The record beside the checkpoints must not lead a later command to this finished run.
        command_record.withdraw(run.folder)
    if join_watch:
        join_watch.raise_if_locked_out(origin.runs_dir)
    if slurm_record.is_stop_requested(run.folder):  # the batch script must not requeue the job
        return Exit.STOPPED if code == Exit.PREEMPTED else code
    return code_for_slurm(code, run.folder) if options.backend_name == "slurm" else code


def _follow(
    run: PreparedRun, origin: Origin, backend: Backend, join_watch: JoinWatch | None, options: LaunchOptions
) -> int:
    spec = run.spec
    preempt_signals = list(spec.preempt.signals)
    if options.backend_name == "slurm":
        preempt_signals.append("USR1")  # the batch script asks for it before the time limit

    return Viewer(
        Target(run.folder.job, spec.name, run.folder),
        owns_job=True,
        heading=run.heading,
        shown_ranks=options.shown_ranks,
        output_passthrough=Passthrough.start(options.output_layout) if options.output_layout is not None else None,
        join_watch=join_watch,
        should_omit_verdict=partial(_should_omit_verdict, origin, run),
        preempt_signals=resolve_signals(preempt_signals),
        passed_signals=to_numbers(spec.torchrun.signals if spec.torchrun else ()),
        srun_task_signals=TaskSignals(backend.node) if spec.is_task else None,
        join_listener=JoinListener(run.folder) if slurm_runs.own_task_number(spec) else None,
        asks_slurm_on_sigterm=backend.term_stops,
        as_json=options.as_json,
        detach=options.detach,
        has_earlier_attempts=run.choice.folder is not None,
        start=run.start,
        host_run_folder=options.observer.host,
    ).run()


def _should_omit_verdict(origin: Origin, run: PreparedRun) -> bool:
    """Whether to omit this run's verdict, because another run tells the outcome.

    - A job file's run has turned out to repeat an older run's training, and that run is resumed instead.
    - A command on one node, such as a sweep script, has only launched trainings, which have their own verdicts.
    - zrun has resumed such a command unasked, and its ranks have refused that, so a new run follows.
    - A shell script's line has succeeded without training.
    """
    if isinstance(origin, JobFile):
        return bool(other_runs.read_match(run.folder))
    if run.spec.nodes_max > 1:
        return False
    if is_needless_stage(run.folder):
        return True
    return has_only_launched(run.folder) or (run.choice.is_implicit_resume and origin.was_refused())


def resolve_signals(names: list[str]) -> frozenset[int]:
    """Return the preemption signals: those named, and always SIGTERM."""
    numbers = {signal.SIGTERM}
    for name in names:
        number = getattr(signal, f"SIG{name.removeprefix('SIG')}", None)
        if number:
            numbers.add(number)
    return frozenset(numbers)
