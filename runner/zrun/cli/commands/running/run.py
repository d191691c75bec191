"""`zrun [run] OPTIONS SCRIPT ARGUMENTS`: runs a torchrun command line as a job, without a job file."""

import atexit
import subprocess
import sys
import uuid
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import click
import msgspec

from zrun.cli.commands.running.launch import LaunchOptions, choose_runs_folder, launch_embedded
from zrun.cli.launcher import inherited, rendezvous, torchrun_values
from zrun.cli.launcher.node_access import refuse_isolated_pod
from zrun.cli.launcher.same_command import Command
from zrun.cli.output import console
from zrun.cli.output.rank_output import LocalRanks
from zrun.cli.streams.layout import OPTIONS as STREAM_OPTIONS
from zrun.cli.streams.layout import Layout
from zrun.cli.streams.passthrough import create_log_dir, read_layout
from zrun.cli.supervisor import slurm_job
from zrun.cli.supervisor.backend import Backend
from zrun.client.lookup import token_from_env
from zrun.core import env
from zrun.core.errors import Exit, NotAllowedError, SpecError, UsageError
from zrun.core.host.ports import free_port
from zrun.core.ids import to_job_name
from zrun.spec import units
from zrun.spec.job import JobSpec, Torchrun, spec_to_dict
from zrun.spec.launchers import torchrun
from zrun.spec.launchers.translate import translate
from zrun.spec.launchers.translation import Translation
from zrun.spec.load import load_command
from zrun.spec.problem import Wrong
from zrun.spec.write import to_yaml

_OWN_FLAGS: Final = ("fresh", "observe", "rank-prefix", "dry-run", "help")
_PARSER: Final = replace(
    torchrun.PARSER,
    launcher="zrun",
    names=(*torchrun.PARSER.names, *_OWN_FLAGS, "name", "set", "run-dir", "resume", "allow-changed", "restart-args"),
    flags=(*torchrun.PARSER.flags, *_OWN_FLAGS),
    short={**torchrun.PARSER.short, "-h": "help"},
    optional=("resume",),
)
_TASK_WAIT_S: Final = 10
"""The default of `placement.wait` under srun, which never starts a dead task again."""
_COUNT_DEVICES: Final = (
    "import sys; from torch.distributed.run import determine_local_world_size as count; print(count(sys.argv[1]))"
)


@dataclass(frozen=True, slots=True)
class _Request:
    spec: JobSpec
    meeting: rendezvous.Rendezvous | None
    ranks: LocalRanks
    layout: Layout | None


class _Unparsed(click.Command):
    """Leaves all words in `ctx.args`, because click would also interpret the script's arguments."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.args = args
        return args


@click.command(cls=_Unparsed, options_metavar="[OPTIONS] SCRIPT [ARGUMENTS]...")
@click.pass_context
def run(ctx: click.Context) -> int:
    """Run a torchrun command line, with torchrun's options and PET_* variables. The word `run` is optional.

    \b
      zrun --nproc-per-node 8 train.py --lr 1e-4
      zrun --nnodes 2 --node-rank 0 --master-addr HOST --nproc-per-node 8 train.py

    \b
    In addition to torchrun's options:
      --fresh         Start a new run, even if this command's last run was preempted or interrupted.
      --resume[=JOB]  Also resume a run that was stopped or has failed, or one with other arguments.
      --allow-changed KEY  Resume even though KEY differs from the checkpoint; repeatable.
      --restart-args WORDS  Give the script these arguments when it restarts; may contain {checkpoint}, {dir}, {step}.
      --name NAME     Name the job. Its runs are then recognized by this name instead of by the command.
      --set a.b=c     Set a job file field; repeatable.
      --observe       Only report crashes and hangs; kill, restart, seed and save nothing.
      --rank-prefix   Show the ranks' logs, each line with its rank, in place of their streams.
      --run-dir DIR   Parent of the run directories (default: ./runs).
      --dry-run       Print the equivalent job file and exit.
    """  # noqa: D301 - click needs the backspace character
    options: dict[str, str] = {}
    try:
        pairs, program = _PARSER.parse(ctx.args)
        options = torchrun.options_from_environment(env.snapshot()) | dict(pairs)
        if "help" in options:
            click.echo(ctx.get_help())
            return Exit.DONE
        return _run_command(options, pairs, program)
    except (Wrong, UsageError, SpecError, NotAllowedError) as error:
        if (nodes := options.get("nnodes", "1")) != "1":  # the other tasks would wait for this one
            atexit.register(slurm_job.end_step, nodes)  # after the message has been printed
        if isinstance(error, Wrong):
            raise UsageError(error.message, error.suggestion) from None
        raise


def _run_command(options: dict[str, str], pairs: list[tuple[str, str]], program: list[str]) -> int:
    if "fresh" in options and "resume" in options:
        raise Wrong("--fresh contradicts --resume", "keep one of the two")
    request = _read_command(options, [value for name, value in pairs if name == "set"], program)
    if "dry-run" in options:
        console.put(to_yaml(request.spec).rstrip())
        return Exit.DONE
    runs_dir = choose_runs_folder(Path.cwd(), Path(options["run-dir"]) if "run-dir" in options else None)
    allowed = [value for name, value in pairs if name == "allow-changed"]
    spec = msgspec.structs.replace(request.spec, allow_changed=allowed)
    command = Command(
        runs_dir, spec, slurm_job.from_env(), "name" in options, "fresh" in options, options.get("resume")
    )
    return _start(replace(request, spec=spec), command)


def _read_command(given: dict[str, str], overrides: list[str], program: list[str]) -> _Request:
    if program and program[0].endswith((".yaml", ".yml")):
        raise Wrong(f"{program[0]} is a job file, not a script", f"run it with `zrun launch {program[0]}`")
    options, command, meeting = dict(given), Translation([], Path.cwd(), env.snapshot()), None
    shown = [one for one in options.pop("local-ranks-filter", "").split(",") if one]
    try:
        _, nodes = units.nodes(options.get("nnodes", "1"))
    except Wrong as wrong:
        raise Wrong(f"--nnodes: {wrong.message}", wrong.suggestion) from None
    if nodes > 1:
        meeting = rendezvous.parse(options, nodes, command.ignore)
        options = {name: value for name, value in options.items() if name not in torchrun.RENDEZVOUS}
        command.set("placement.wait", f"{_TASK_WAIT_S if slurm_job.step() else meeting.timeout_s}s")
        command.set("placement.gather", f"{meeting.last_call_s}s")
        if meeting.id:
            command.set(f"labels.{rendezvous.ID_LABEL}", meeting.id)
    elif options.get("rdzv-backend", "static") == "static" and options.get("node-rank", "0") != "0":
        raise Wrong(f"--node-rank is {options['node-rank']}, but the job has one node", "add --nnodes")
    if options.get("nproc-per-node", "").isalpha():
        options["nproc-per-node"] = _count_devices(options["nproc-per-node"])
    if "restart-args" in options:
        command.set("restart.args", options["restart-args"], "--restart-args")
    if "observe" in options:
        command.set("observe", "true", "--observe")
    options = {name: value for name, value in options.items() if name not in torchrun_values.OPTIONS}
    if "rank-prefix" not in options:
        options = {name: value for name, value in options.items() if name not in STREAM_OPTIONS}
    torchrun.apply_options(command, options, program, [])
    translate(command)
    name = options.get("name") or to_job_name(command.run[1] if command.run[0] == "-m" else Path(command.run[0]).stem)
    spec = load_command(command, name, overrides, on_this_machine=True)
    values = torchrun_values.resolve(Torchrun(), given, meeting, spec)
    # An agent that gets one of these from the scheduler must not preempt the job first, with TERM.
    preempt = msgspec.structs.replace(
        spec.preempt, signals=[s for s in spec.preempt.signals if s not in values.signals]
    )
    spec = msgspec.structs.replace(spec, torchrun=values, preempt=preempt)
    if spec.nodes_max != nodes or not isinstance(spec.nproc_per_node, int):
        raise Wrong("the job's size was not given by torchrun's options", "use --nnodes and --nproc-per-node")
    for notice in command.notices:
        console.say(f"zrun: {notice}")
    local = frozenset(torchrun.read_integer("--local-ranks-filter", one) for one in shown)
    layout = None if "rank-prefix" in options else read_layout(given, spec.nproc_per_node, local)
    if layout is not None and spec.secrets:
        console.say("zrun: the job has secrets, so its redacted logs are shown in place of the ranks' streams")
        layout = None
    return _Request(inherited.inherit_non_utf8(spec), meeting, LocalRanks(spec.nproc_per_node, local), layout)


def _count_devices(kind: str) -> str:
    """Ask torch what auto, gpu, cpu or xpu means here, so that the world size is the same as under torchrun."""
    argv = [env.get("PYTHON_EXEC") or sys.executable, "-c", _COUNT_DEVICES, kind]
    done = subprocess.run(argv, capture_output=True, errors="replace", check=False)
    if done.returncode:
        cause = done.stderr.strip().rpartition("\n")[2]
        raise Wrong(f"--nproc-per-node {kind}: {cause}", "give a number")
    return done.stdout.split()[-1]


def _start(request: _Request, command: Command) -> int:
    spec, meeting = request.spec, request.meeting
    layout = request.layout
    if layout is not None:
        layout = create_log_dir(layout, (spec.torchrun and spec.torchrun.run_id) or str(uuid.uuid4()))
    wanted = LaunchOptions(
        command.runs_dir,
        command.fresh,
        detach=False,
        as_json=False,
        ranks=request.ranks,
        layout=layout,
        command=command,
    )
    if meeting is None:
        inherited.print_warnings(spec_to_dict(spec))
        code = launch_embedded(spec, wanted)
        return launch_embedded(spec, wanted) if code and command.was_refused() else code
    return _start_node(request, meeting, replace(wanted, command=replace(command, port=meeting.port)))


def _start_node(request: _Request, meeting: rendezvous.Rendezvous, wanted: LaunchOptions) -> int:
    spec, token = request.spec, token_from_env()
    if not token:
        refuse_isolated_pod(wanted.runs, meeting.host)
    elif not (len(token) >= 16 and token.isascii() and token.isprintable()):
        raise UsageError(f"{env.TOKEN} must have at least 16 ASCII characters", "create one: openssl rand -hex 32")
    with rendezvous.claim_node(meeting, spec.nodes_max) as node:
        ranks = replace(request.ranks, node=node.name)
        if not node.first:
            from zrun.cli.launcher.join import join

            return join(spec, meeting, ranks, wanted.runs, wanted.layout)
        inherited.print_warnings(spec_to_dict(spec))
        backend = Backend(
            rendezvous.listen_address(meeting),
            term_stops=slurm_job.from_env() is not None,
            port=meeting.port,
            node=node.name,
            address=rendezvous.published_address(meeting),
        )
        if spec.torchrun is not None and spec.torchrun.port:
            backend = replace(backend, port=free_port(besides=meeting.port), referral_port=meeting.port)
        timeout_s = max(meeting.timeout_s, spec.placement.wait_s or 0) if slurm_job.step() else spec.placement.wait_s
        return launch_embedded(
            spec, replace(wanted, ranks=ranks, backend=backend, token=token, join_timeout_s=timeout_s)
        )
