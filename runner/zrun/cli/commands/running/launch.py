"""`zrun launch`: loads a job file, selects or creates the run, starts or submits it, and follows it.

Run selection is in launch/choice.py, and the terminal output is in launcher/follow.py.
"""

import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from zrun.cli.commands.job_files.render import find_executable
from zrun.cli.job_options import forward_options, job_options, load_with_env_files
from zrun.cli.launcher import inherited
from zrun.cli.launcher.allocation import code_for_slurm, default_target, fit_to_allocation, select_backend
from zrun.cli.launcher.follow import Viewer
from zrun.cli.launcher.passthrough import Passthrough
from zrun.cli.launcher.plan_check import check_plan
from zrun.cli.options import FILE, FOLDER, allow_changed_option, json_option
from zrun.cli.output import console
from zrun.cli.output.rank_output import LocalRanks
from zrun.client import registry
from zrun.client.lookup import Target, connect, is_supervised, read_json
from zrun.client.runs_folder import default_runs_folder, sharing_notice
from zrun.client.stored import check_own, read_state
from zrun.core import env, support
from zrun.core.errors import Exit, UsageError, ZrunError
from zrun.core.host import atomic_files
from zrun.core.host.trust import why_foreign
from zrun.core.resume_point import SavedWork
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.strings.secret_references import reveal_variables
from zrun.decisions.hang.timeout_conflicts import check_job_timeouts
from zrun.launch import command_record, runs, same_command
from zrun.launch.choice import LaunchRequest, RunChoice, choose_run
from zrun.launch.node_access import JoinWatch
from zrun.launch.observer import RunObserver, has_only_launched, has_unfinished_launch
from zrun.launch.past_runs import ClusterRun, choose_for_job_file
from zrun.launch.rollback import rollback_options
from zrun.launch.stop_requests import to_numbers
from zrun.launch.streams.layout import Layout
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.backend import Backend
from zrun.launch.supervisor.backend import write as write_backend
from zrun.launch.supervisor.start import StartedSupervisor, request_resume, start_supervisor, wait_for_end
from zrun.render.target import RenderRequest
from zrun.spec.host_check import with_active_python
from zrun.spec.job import JobSpec, keep_seeding, spec_to_dict
from zrun.spec.write import to_yaml

if TYPE_CHECKING:
    from zrun.client.http import Client

_LOCK_TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class LaunchOptions:
    """Launch options that are not part of the job spec."""

    runs: Path
    fresh: bool
    detach: bool
    as_json: bool
    on: str = "local"
    agents: str | None = None
    """Command prefix that starts an agent on every node, in shell syntax."""
    attach: bool = False
    """Follow the job if it is live at the coordinator already."""
    once: str = ""
    """Idempotency key: a repeated launch with the same key does not rerun a finished job."""
    agent_zrun: str = ""
    backend: Backend | None = None
    """Replaces the one that `on` selects."""
    token: str = ""
    """The run's token, if other nodes already have it."""
    ranks: LocalRanks | None = None
    """Whose output to show instead of rank 0's."""
    layout: Layout | None = None
    """In the torchrun form, where the ranks' streams go. None shows their logs with a prefix."""
    command: same_command.Command | None = None
    """In the torchrun form, chooses the run."""
    join_timeout_s: float | None = None
    """Set if other nodes join by themselves."""
    observer: RunObserver = field(default_factory=RunObserver)


@click.command()
@click.argument("file", type=FILE)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@click.option("-d", "--detach", is_flag=True, help="Run in the background and print the job id.")
@job_options
@click.option("--observe", is_flag=True, help="Only report crashes and hangs; kill, restart, seed and save nothing.")
@click.option("--capture-loop", is_flag=True, help="Experimental: save and resume a plain loop with all its variables.")
@click.option("--fresh", is_flag=True, help="Start a new run instead of resuming.")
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
@click.option("--dry-run", is_flag=True, help="Print the resolved job file and exit.")
@json_option
def launch(
    file: Path,
    arguments: tuple[str, ...],
    detach: bool,
    variables: tuple[str, ...],
    env_files: tuple[Path, ...],
    overrides: tuple[str, ...],
    observe: bool,
    capture_loop: bool,
    fresh: bool,
    allow_changed: tuple[str, ...],
    on: str | None,
    agents: str | None,
    agent_zrun: str,
    run_dir: Path | None,
    coordinator: str | None,
    attach: bool,
    once: str,
    dry_run: bool,
    as_json: bool,
) -> int:
    """Run the job in FILE and follow its output. Resumes the last run if it was interrupted or preempted.

    Arguments after -- are appended to the script's arguments.
    """
    overrides = (*overrides, "observe=true") if observe else overrides
    overrides = (*overrides, "checkpoint.capture_loop=true") if capture_loop else overrides
    spec = load_with_env_files(
        file,
        env_files,
        overrides=overrides,
        env=variables,
        args=arguments,
        allow_changed=allow_changed,
        on_this_machine=True,
        notify=lambda text: console.say(f"zrun: {text}"),
    )
    if dry_run:
        console.put_json(spec_to_dict(spec)) if as_json else console.put(to_yaml(spec).rstrip())
        return Exit.DONE
    on = on or ("local" if agents else default_target(spec))
    agents_have_own_zrun = agent_zrun or on == "kubernetes" or coordinator or env.get(env.COORDINATOR)
    if not agents_have_own_zrun:
        spec = with_active_python(spec, env.snapshot())
    if on == "slurm" and slurm_job.from_env() is None:
        from zrun.cli.launcher.slurm import submit

        again = (
            *forward_options(variables, env_files, overrides),
            *(f"--allow-changed={key}" for key in allow_changed),
            *(["--fresh"] if fresh else []),
            *(["--agents", agents] if agents else []),
            *(["--agent-zrun", agent_zrun] if agent_zrun else []),
            *(["--run-dir", str(run_dir.absolute())] if run_dir else []),
        )
        inherited.print_python(spec_to_dict(spec))  # the batch script inherits this PATH
        asked = RenderRequest(spec, file.absolute(), find_executable(), again, arguments)
        return submit(asked, choose_runs_folder(file.absolute().parent, run_dir), detach=detach, as_json=as_json)
    spec = inherited.inherit_non_utf8(spec)
    inherited.print_warnings(spec_to_dict(spec))
    for text in check_job_timeouts(spec):
        console.say(f"zrun: warning: {text}")
    wanted = LaunchOptions(
        choose_runs_folder(file.absolute().parent, run_dir),
        fresh,
        detach,
        as_json,
        on,
        agents,
        attach,
        once,
        agent_zrun,
    )
    if on == "kubernetes":
        from zrun.cli.launcher.kubernetes import run_pod

        return run_pod(spec, wanted.runs, coordinator or env.get(env.COORDINATOR), once, fresh=fresh)
    if address := coordinator or env.get(env.COORDINATOR):
        return _launch_remote(spec, wanted, address)
    return launch_embedded(spec, wanted)


def choose_runs_folder(project: Path, run_dir: Path | None) -> Path:
    """Return the parent of the run directories, and tell the user what is surprising about the default."""
    if run_dir is not None:
        return run_dir.absolute()
    folder = default_runs_folder(project)
    if folder.parent != project:
        console.say(f"zrun: {project / 'runs'} is not writable, so runs are stored in {folder}")
    elif notice := sharing_notice(folder):
        console.say(f"zrun: {notice}")
    return folder


def launch_embedded(spec: JobSpec, wanted: LaunchOptions) -> int:
    if problem := support.os_problem():
        raise UsageError(problem)
    slurm = slurm_job.from_env()
    spec = fit_to_allocation(spec) if wanted.on == "slurm" else spec
    backend = wanted.backend or replace(select_backend(wanted.on, wanted.agents, spec), program=wanted.agent_zrun)
    with ExitStack() as stack:
        stack.enter_context(runs.launch_lock(wanted.runs))
        command = wanted.command
        if command:
            choice = command.choose()
        else:
            choice = choose_for_job_file(wanted.runs, spec.name, fresh=wanted.fresh, slurm=slurm)
        choice = _unless_foreign(choice, is_asked=command is not None and command.resume is not None)
        if choice.message:
            console.say(f"zrun: {choice.message}")
        if choice.done:
            return Exit.DONE
        resumed_job = choice.folder.job if choice.folder else None
        runs.check_checkpoints(
            spec.checkpoint,
            spec.name,
            resumed_job,
            fresh=wanted.fresh,
            variables=reveal_variables(env.select(spec.secrets) | spec.env),
            advise=command.resume_advice if command else None,
        )
        rollback = _check_rollback(command, choice)
        folder = choice.folder or runs.make_folder(wanted.runs, spec.name)
        if choice.folder is not None:
            spec = same_command.continue_attempts(keep_seeding(spec, read_json(folder.spec_json)), folder, choice)
            prepare_resume(folder, spec_to_dict(spec), rollback, fenced="Slurm" if choice.requeued else "")
        runs.write_job(folder, spec_to_dict(spec), to_yaml(spec), slurm)
        if wanted.token:
            atomic_files.write_bytes(folder.token, f"{wanted.token}\n".encode(), mode=0o600)
        write_backend(folder, backend)
        if command:
            command.record(folder, unasked=choice.unasked)
        if wanted.fresh and choice.folder is None:
            request_resume(folder, {"fresh": True})  # a new run's first coordinator also reads this
        host = wanted.observer.host
        registry.register(folder.job, spec.name, folder.root, host=host.job if host else "")
        wanted.observer.uses(folder)
        start = f"{folder.job}: {_describe_start(spec, wanted, choice)} in {folder.root}"
        if spec.observe:
            console.say("zrun: observing only: crashes and hangs are reported, and no rank is killed or restarted")
        if spec.nodes_min > 1 and backend == Backend():
            console.say(
                f"zrun: the job needs {spec.nodes_min} nodes and one was started. Add local nodes with `zrun agent "
                f"--embedded {folder.root} --node NAME`; to use other machines, run `zrun coordinator` and `zrun "
                "launch --coordinator URL`"
            )
        check_plan(spec, folder, here=wanted.on == "local")
        warnings = resolve_signals([*spec.preempt.signals, *(["USR1"] if wanted.on == "slurm" else [])])
        join_watch = JoinWatch(spec, wanted.join_timeout_s) if backend.port else None
        viewer = Viewer(
            Target(folder.job, spec.name, folder),
            owner=True,
            heading=", ".join(filter(None, [start, wanted.observer.activity])),
            ranks=wanted.ranks,
            streams=Passthrough(wanted.layout) if wanted.layout is not None else None,
            join_watch=join_watch,
            gives_way=partial(_gives_way, command, choice, folder) if command and spec.nodes_max == 1 else None,
            preempt_signals=warnings,
            passed_signals=to_numbers(spec.torchrun.signals if spec.torchrun else ()),
            term_stops=backend.term_stops,
            as_json=wanted.as_json,
            detach=wanted.detach,
            continued=choice.folder is not None,
            start=make_starter(folder, stack.pop_all().close, host),
            host=host,
        )
    code = viewer.run()
    if read_state(folder) == "SUCCEEDED":
        command_record.withdraw(folder)
    if join_watch:
        join_watch.raise_if_locked_out()
    return code_for_slurm(code, folder) if wanted.on == "slurm" else code


def _unless_foreign(choice: RunChoice, *, is_asked: bool) -> RunChoice:
    """Start a new run in place of one that another user may have prepared. Raises UsageError if it was asked for."""
    if choice.folder is None or not (why := why_foreign(choice.folder.root)):
        return choice
    if is_asked:
        check_own(choice.folder)
    return RunChoice(None, f"warning: {choice.folder.job} is not resumed, because {why}; starting a new run")


def _check_rollback(command: same_command.Command | None, choice: RunChoice) -> dict[str, Any]:
    if command is None or choice.folder is None:
        return {}
    target = Target(choice.folder.job, command.spec.name, choice.folder)
    return rollback_options(target, command.step, command.skip_batches)


def _describe_start(spec: JobSpec, wanted: LaunchOptions, choice: RunChoice) -> str:
    """Say what the launch does. A job that may only hold a command leaves it to the launches to say if they resume."""
    if choice.folder is not None:
        return "resuming" if runs.find_saved_work(choice.folder) is SavedWork.CERTAIN else "a new attempt"
    if spec.may_launch and not wanted.fresh and has_unfinished_launch(wanted.runs, spec.name):
        return "running the command again"
    return "a new run"


def _gives_way(command: same_command.Command, choice: RunChoice, folder: RunFolder) -> bool:
    """Whether another run tells the outcome: that of a launch below this job, or the next one of this command."""
    return has_only_launched(folder) or (choice.unasked and command.was_refused())


def prepare_resume(folder: RunFolder, spec: dict[str, Any], rollback: dict[str, Any], *, fenced: str = "") -> None:
    """Prepare to resume a run. Raises UsageError if its previous supervisor does not exit.

    `fenced` names the system that killed all of the job's processes, including those on nodes that may never respond
    again.
    """
    if not wait_for_end(folder):
        raise UsageError(f"the previous supervisor of {folder.job} is still running", f"see {folder.supervisor_log}")
    folder.unasked.unlink(missing_ok=True)
    folder.launches.unlink(missing_ok=True)
    changed = spec != read_json(folder.spec_json)
    interrupted = read_state(folder) not in FINAL
    options = {"spec": changed and spec, "fenced": fenced, "relaunched": interrupted}
    request_resume(folder, {name: value for name, value in options.items() if value} | rollback)


def make_starter(
    folder: RunFolder, begun: Callable[[], None], host: RunFolder | None = None
) -> Callable[[], StartedSupervisor]:
    """Return a function that starts the supervisor.

    `begun` is called once the supervisor holds its lock, at which point other launches see the run as live.
    """

    def start() -> StartedSupervisor:
        try:
            supervisor = start_supervisor(folder, host)
            deadline = time.monotonic() + _LOCK_TIMEOUT_S
            while not is_supervised(folder) and supervisor.poll() is None and time.monotonic() < deadline:
                time.sleep(0.02)
            return supervisor
        finally:
            begun()

    return start


def resolve_signals(names: list[str]) -> frozenset[int]:
    """Return the preemption signals: those named, and always SIGTERM."""
    known = {name: number for name in names if (number := getattr(signal, f"SIG{name.removeprefix('SIG')}", None))}
    return frozenset({signal.SIGTERM, *known.values()})


def _launch_remote(spec: JobSpec, wanted: LaunchOptions, address: str) -> int:
    """Submit the job to a standalone coordinator and follow it. Ctrl-C only detaches."""
    with connect(address, timeout_s=30.0) as client:
        earlier = [ClusterRun.of(status) for status in client.jobs() if status["name"] == spec.name]
        request = LaunchRequest(
            spec.name, address, fresh=wanted.fresh, on_cluster=True, attach=wanted.attach, once=wanted.once
        )
        choice = choose_run(request, earlier)
        if choice.message:
            console.say(f"zrun: {choice.message}")
        if choice.folder is not None:
            folder = choice.folder
            job = earlier[0].job
            if not choice.done:
                runs.check_checkpoints(spec.checkpoint, spec.name, job, fresh=wanted.fresh)
                secrets = env.select(spec.secret_names)
                spec = keep_seeding(spec, read_json(folder.spec_json))
                client.send_command(job, "resume", {"options": {"spec": spec_to_dict(spec)}, "secrets": secrets})
        else:
            runs.check_checkpoints(spec.checkpoint, spec.name, None, fresh=wanted.fresh)
            folder = runs.make_folder(wanted.runs, spec.name)
            check_plan(spec, folder, here=False)
            job = _submit(client, spec, folder, wanted)
            console.say(f"zrun: {job}: submitted to {address}")
        _print_join_hint(client, spec.nodes_min, address)
    runs.write_once_key(folder, wanted.once)
    registry.register(job, spec.name, folder.root, coordinator=address)
    here = folder if folder.root.is_dir() else None
    return Viewer(
        Target(job, spec.name, here, address),
        owner=False,
        as_json=wanted.as_json,
        detach=wanted.detach,
        continued=bool(earlier) and not wanted.fresh,
    ).run()


def _print_join_hint(client: "Client", wanted: int, address: str) -> None:
    """Explain how to add nodes if there are too few for the job to leave PENDING."""
    try:
        here = sum(node["state"] == "ok" for node in client.call("GET", "/api/nodes")["nodes"])
    except ZrunError:
        return  # the job was submitted, and its status shows what it is waiting for
    if here < wanted:
        console.say(
            f"zrun: nodes: {wanted} required, {here} ready; add a node with `zrun agent --join {address} "
            f"--token-file FILE`, where FILE contains the output of `zrun token --join --coordinator {address}`"
        )


def _submit(client: "Client", spec: JobSpec, folder: RunFolder, wanted: LaunchOptions) -> str:
    """Send the spec, environment and secrets to the coordinator. Removes the run directory on failure."""
    environment = env.for_another_cluster(env.snapshot())
    secrets = env.select(spec.secret_names)
    environment = {name: value for name, value in environment.items() if name not in secrets}
    body = {
        "spec": spec_to_dict(spec),
        "run_dir": str(folder.root),
        "env": environment,
        "secrets": secrets,
        "fresh": wanted.fresh,
    }
    try:
        runs.write_job(folder, spec_to_dict(spec), to_yaml(spec))
        return str(client.submit(body)["job"])
    except BaseException:
        for path in (folder.spec_json, folder.job_yaml, folder.token, folder.plan, folder.gitignore):
            path.unlink(missing_ok=True)
        folder.root.rmdir()
        raise
