"""Reads a torchrun command line into a job, and starts that job or joins it from a further node.

`parse` splits the words, `read_command` builds a Request from them, and `start` runs it. Both `zrun run` and the
takeover process use this. As with torchrun, each node gets the same command. The first node starts the coordinator, and
the others join it.
"""

import re
import shlex
import subprocess
import uuid
from collections.abc import Container, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import dropwhile
from pathlib import Path
from typing import Final

import msgspec

from zrun.cli.commands.running.launch import LaunchOptions, launch_embedded
from zrun.cli.launcher import inherited, torchrun_values
from zrun.cli.launcher.passthrough import create_log_dir, read_layout
from zrun.cli.output import console
from zrun.cli.output.rank_output import LocalRanks
from zrun.client.lookup import token_from_env
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.host.ports import free_port
from zrun.core.ids import to_job_name
from zrun.core.interpreters import default_python
from zrun.core.ipc.command_folder import NOTIFYING_JOB
from zrun.core.resume_advice import TYPED
from zrun.core.strings.credentials import hide_in_words
from zrun.core.strings.scrubber import find_secrets
from zrun.launch import rendezvous
from zrun.launch.node_access import refuse_isolated_pod
from zrun.launch.observer import RunObserver
from zrun.launch.same_command import Command
from zrun.launch.streams.layout import OPTIONS as STREAM_OPTIONS
from zrun.launch.streams.layout import Layout
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.backend import Backend
from zrun.spec.field_types import units
from zrun.spec.host_check import with_active_python
from zrun.spec.job import JobSpec, Torchrun, spec_to_dict
from zrun.spec.launchers import other_options, torchrun
from zrun.spec.launchers.translate import translate
from zrun.spec.launchers.translation import Translation
from zrun.spec.load import load_command
from zrun.spec.secret_values import hide_secrets
from zrun.spec.syntax.problem import Wrong

_OWN_FLAGS: Final = ("fresh", "observe", "capture-loop", "copy-code", "rank-prefix", "dry-run", "help")
_OWN_OPTIONS: Final = ("name", "set", "run-dir", "allow-changed", "restart-args")
_RESUME_OPTIONS: Final = ("resume", "step", "skip-batches")
PARSER: Final = replace(
    torchrun.PARSER,
    launcher="zrun",
    names=(*torchrun.PARSER.names, *_OWN_FLAGS, *_OWN_OPTIONS, *_RESUME_OPTIONS),
    flags=(*torchrun.PARSER.flags, *_OWN_FLAGS),
    short={**torchrun.PARSER.short, "-h": "help"},
    optional=("resume",),
    advice=other_options.ADVICE,
)
# These options are no job fields. They are stored with the job, for its verdict and for the launches below it. zrun
# adds the last two itself: the command line as it was typed, and the job that sends the notifications.
_STORED_OPTIONS: Final = ("fresh", *_RESUME_OPTIONS, "name", "rank-prefix", TYPED, NOTIFYING_JOB)
_LONGEST_TYPED: Final = 2000
_TASK_WAIT_S: Final = 10
"""The default of `placement.wait` under srun, which never starts a dead task again."""
_COUNT_DEVICES: Final = (
    "import sys; from torch.distributed.run import determine_local_world_size as count; print(count(sys.argv[1]))"
)


@dataclass(frozen=True, slots=True)
class Request:
    """A job, with the parts of its command line that concern only this node."""

    spec: JobSpec
    node_rendezvous: rendezvous.Rendezvous | None
    """Where the nodes meet, or None for one node."""
    ranks: LocalRanks
    """The ranks whose output is shown."""
    output_layout: Layout | None
    """Where the ranks' streams go. None shows their logs with a prefix."""


def parse(words: list[str]) -> tuple[list[tuple[str, str]], list[str]]:
    """Return the options in front of the program, and the program. Raises Wrong, the error for invalid input."""
    return torchrun.parse_with_installed(PARSER, words, lambda text: console.say(f"zrun: {text}"))


def read_command(given: dict[str, str], overrides: list[str], program: list[str], translation: Translation) -> Request:
    """Return the job for a command line. Raises Wrong.

    For `zrun --nnodes 2 --set a=b train.py`, `given` has {"nnodes": "2"}, `overrides` is ["a=b"], and `program` is
    ["train.py"]. `translation` brings the working directory and the environment, and collects the job's fields.
    """
    if program and program[0].endswith((".yaml", ".yml")):
        raise Wrong(f"{program[0]} is a job file, not a script", f"run it with `zrun launch {program[0]}`")

    # `options` is a working copy, from which those that need no further translation are removed.
    options = _without(given, [TYPED])
    rank_filter = [rank for rank in options.pop("local-ranks-filter", "").split(",") if rank]
    try:
        _, max_nodes = units.nodes(options.get("nnodes", "1"))
    except Wrong as wrong:
        raise Wrong(f"--nnodes: {wrong.message}", wrong.suggestion) from None

    node_rendezvous = None
    if max_nodes > 1:
        node_rendezvous = _read_rendezvous(options, max_nodes, translation)
        options = _without(options, torchrun.RENDEZVOUS)
    elif options.get("rdzv-backend", "static") == "static" and options.get("node-rank", "0") != "0":
        raise Wrong(f"--node-rank is {options['node-rank']}, but the job has one node", "add --nnodes")
    # A word such as "auto" or "gpu" stands for the number of devices.
    if options.get("nproc-per-node", "").isalpha():
        options["nproc-per-node"] = _count_devices(options["nproc-per-node"], translation)

    spec = _build_spec(options, overrides, program, translation)
    spec = _with_torchrun_settings(spec, given, node_rendezvous)
    spec = hide_secrets(spec, translation.environment)
    # `--set` may have changed the size, which would then no longer match the rendezvous that was read above.
    if spec.nodes_max != max_nodes or not isinstance(spec.nproc_per_node, int):
        raise Wrong("the job's size was not given by torchrun's options", "use --nnodes and --nproc-per-node")
    for notice in translation.notices:
        console.say(f"zrun: {notice}")

    shown_ranks = frozenset(torchrun.read_integer("--local-ranks-filter", rank) for rank in rank_filter)
    layout = None if "rank-prefix" in options else read_layout(given, spec.nproc_per_node, shown_ranks)
    if layout is not None and spec.secrets:
        console.say("zrun: the job has secrets, so its redacted logs are shown in place of the ranks' streams")
        layout = None
    return Request(
        inherited.inherit_non_utf8(spec), node_rendezvous, LocalRanks(spec.nproc_per_node, shown_ranks), layout
    )


def _without(options: dict[str, str], names: Container[str]) -> dict[str, str]:
    return {name: value for name, value in options.items() if name not in names}


def _read_rendezvous(options: dict[str, str], max_nodes: int, translation: Translation) -> rendezvous.Rendezvous:
    """Return where the nodes meet, and set the job's fields for the rendezvous's timeouts and id."""
    node_rendezvous = rendezvous.parse(options, max_nodes, translation.note_ignored_option)
    translation.set("placement.wait", f"{_TASK_WAIT_S if slurm_job.step() else node_rendezvous.timeout_s}s")
    translation.set("placement.gather", f"{node_rendezvous.last_call_s}s")
    if node_rendezvous.id:
        translation.set(f"labels.{rendezvous.ID_LABEL}", node_rendezvous.id)
    return node_rendezvous


def _build_spec(options: dict[str, str], overrides: list[str], program: list[str], translation: Translation) -> JobSpec:
    """Turn zrun's own options, then torchrun's, and then the program's words into the fields of a job."""
    if "restart-args" in options:
        translation.set("restart.args", options["restart-args"], "--restart-args")
    if "observe" in options:
        translation.set("observe", "true", "--observe")
    if "copy-code" in options:
        translation.set("copy_code", "true", "--copy-code")
    if "capture-loop" in options:
        translation.set("checkpoint.capture_loop", "true", "--capture-loop")

    # Options such as --master-port are left to `_with_torchrun_settings`. Those such as --tee go into the request's
    # layout, unless --rank-prefix says that there is none.
    options = _without(options, torchrun_values.OPTIONS)
    if "rank-prefix" not in options:
        options = _without(options, STREAM_OPTIONS)
    torchrun.apply_options(translation, options, program, [])

    translate(translation)
    return load_command(translation, options.get("name") or name_for(translation.run), overrides, on_this_machine=True)


def _with_torchrun_settings(
    spec: JobSpec, given: dict[str, str], node_rendezvous: rendezvous.Rendezvous | None
) -> JobSpec:
    """Add what torchrun would tell the ranks, such as the store's port, and the options to store with the job."""
    stored_options = {name: value for name, value in given.items() if name in _STORED_OPTIONS}
    torchrun_settings = torchrun_values.resolve(Torchrun(options=stored_options), given, node_rendezvous, spec)
    # The signals of `--signals-to-handle` must reach the script as they are. If they were preemption signals too, an
    # agent that gets one from the scheduler would send the script SIGTERM first.
    preempt = msgspec.structs.replace(
        spec.preempt, signals=[name for name in spec.preempt.signals if name not in torchrun_settings.signals]
    )
    return msgspec.structs.replace(spec, torchrun=torchrun_settings, preempt=preempt)


def describe_typed(pairs: list[tuple[str, str]], program: list[str], *, says_run: bool) -> str:
    """Return the command for the verdict's advice, without --fresh and --resume.

    Return "" if it may hold a secret, or if a scheduler runs it: typed by hand, it would start outside its allocation.
    """
    words = ["zrun", "run"] if says_run else ["zrun"]
    if "resume" in dict(pairs):  # the option was meant for this command alone
        pairs = [pair for pair in pairs if pair != ("allow-changed", "code")]
    for name, value in pairs:
        if name in PARSER.flags and name != "fresh":
            words.append(f"--{name}")
        elif name not in {"fresh", *_RESUME_OPTIONS}:
            words += [f"--{name}={value}"] if value.startswith("-") else [f"--{name}", value]
    words += program

    sets_variable = any(name == "set" and value.startswith("env") for name, value in pairs)
    may_hold_secret = sets_variable or bool(find_secrets(tuple(words))) or hide_in_words(words, {}) != words
    is_scheduled = slurm_job.from_env() is not None or bool(env.get("KUBERNETES_SERVICE_HOST"))
    typed = shlex.join(words)
    is_printable = typed.isprintable() and len(typed) <= _LONGEST_TYPED
    return typed if is_printable and not may_hold_secret and not is_scheduled else ""


def name_for(words: list[str]) -> str:
    """Return the default job name: that of the module or program, or of the script that a shell runs."""
    # A leading `NAME=value` is no program, and its value may be a credential.
    words = list(dropwhile(re.compile(r"[A-Za-z_]\w*=").match, words)) or [words[0].partition("=")[0]]
    script = next((word for word in words[:3] if word.endswith(".sh")), words[0])
    return to_job_name(words[1] if words[0] == "-m" and words[1:] else Path(script).stem)


def _count_devices(kind: str, translation: Translation) -> str:
    """Ask torch what auto, gpu, cpu or xpu means here, so that the world size is the same as under torchrun."""
    argv = [translation.environment.get("PYTHON_EXEC") or default_python(), "-c", _COUNT_DEVICES, kind]
    process = subprocess.run(argv, capture_output=True, errors="replace", check=False)
    if process.returncode:
        cause = process.stderr.strip().rpartition("\n")[2]
        raise Wrong(f"--nproc-per-node {kind}: {cause}", "give a number")
    return process.stdout.split()[-1]


@contextmanager
def claim_node(request: Request) -> Iterator[rendezvous.Node | None]:
    """Name this node for the duration of the block, if the job has several."""
    if request.node_rendezvous is None:
        yield None
    else:
        with rendezvous.claim_node(request.node_rendezvous, request.spec.nodes_max) as node:
            yield node


def start(request: Request, command: Command, node: rendezvous.Node | None, observer: RunObserver) -> int:
    """Run the job, or this node's part of it, and return the exit code.

    `command` chooses between a new run and an earlier one, and `observer` is told the choice.
    """
    spec = with_active_python(request.spec, env.snapshot())
    layout = request.output_layout
    if layout is not None:
        layout = create_log_dir(layout, (spec.torchrun and spec.torchrun.run_id) or str(uuid.uuid4()))
    options = LaunchOptions(shown_ranks=request.ranks, output_layout=layout, observer=observer)

    if request.node_rendezvous is None or node is None:
        inherited.print_warnings(spec_to_dict(spec))
        code = launch_embedded(spec, command, options)
        # The same command resumes its earlier run. A rank refuses that if the script turns out to begin another
        # training. Launching once more then starts a new run.
        if code and command.was_refused():
            return launch_embedded(spec, command, options)
        return code

    options = replace(options, shown_ranks=replace(request.ranks, node=node.name))
    return _start_node(
        spec, replace(command, port=request.node_rendezvous.port), request.node_rendezvous, node, options
    )


def _start_node(
    spec: JobSpec,
    command: Command,
    node_rendezvous: rendezvous.Rendezvous,
    node: rendezvous.Node,
    options: LaunchOptions,
) -> int:
    """Run one node of a job with several. The first node starts the coordinator, and any other joins it."""
    token = token_from_env()
    if not token:
        # Without a token in the environment, the nodes must read it from a run directory that they share.
        refuse_isolated_pod(command.runs_dir, node_rendezvous.host)
    elif not (len(token) >= 16 and token.isascii() and token.isprintable()):
        raise UsageError(f"{env.TOKEN} must have at least 16 ASCII characters", "create one: openssl rand -hex 32")

    if not node.hosts_coordinator:
        from zrun.cli.launcher.join import join

        assert options.shown_ranks is not None
        inherited.print_python(spec_to_dict(spec))
        return join(
            spec, node_rendezvous, options.shown_ranks, command.runs_dir, options.output_layout, options.observer
        )

    inherited.print_warnings(spec_to_dict(spec))
    backend = Backend(
        rendezvous.listen_address(node_rendezvous),
        # Under Slurm, SIGTERM may mean `scancel`, which stops the job instead of preempting it.
        term_stops=slurm_job.from_env() is not None,
        port=node_rendezvous.port,
        node=node.name,
        address=rendezvous.published_address(node_rendezvous),
    )
    # torch's store needs the given port, so the coordinator listens on another one, to which nodes are referred.
    if spec.torchrun is not None and spec.torchrun.port:
        backend = replace(backend, port=free_port(besides=node_rendezvous.port), referral_port=node_rendezvous.port)
    # Under srun, `placement.wait` is short by default. The first join still gets the rendezvous's timeout.
    timeout_s = (
        max(node_rendezvous.timeout_s, spec.placement.wait_s or 0) if slurm_job.step() else spec.placement.wait_s
    )
    return launch_embedded(spec, command, replace(options, backend=backend, token=token, join_timeout_s=timeout_s))
