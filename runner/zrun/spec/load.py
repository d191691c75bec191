"""Loads a job file into a JobSpec, reporting all errors in the file and the options together.

The tree is normalized (spelling.py), overridden, resolved (resolve.py, run_translation.py) and then parsed by the
field table.
"""

import os.path
import stat
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from zrun.core import env as environment
from zrun.core.errors import SpecError
from zrun.core.storage.path import parse_location
from zrun.core.strings.redact import Redactor
from zrun.spec.field_types.kinds import BAD, describe_node
from zrun.spec.fields import JOB, paths
from zrun.spec.host_check import check_machine, find
from zrun.spec.job import Budgets, JobSpec, Restart, apply_observe
from zrun.spec.launchers.translation import Translation
from zrun.spec.overrides import apply_overrides, variables
from zrun.spec.resolve import expand_variables, list_secrets
from zrun.spec.run_translation import apply_translation, translate_run
from zrun.spec.secret_values import describe_exposed, hide_secrets
from zrun.spec.spelling import normalize
from zrun.spec.syntax.nodes import MappingNode, Scalar, SequenceNode
from zrun.spec.syntax.parser import BadYaml, parse
from zrun.spec.syntax.problem import Problem, Problems, Source, Span, shorten

MAX_BYTES: Final = 1 << 20
_CONFIGURES_RESTARTS: Final = frozenset({"max_restarts", "budgets", "rules", "args"})


def load_job(
    path: Path,
    *,
    text: str | None = None,
    overrides: Sequence[str] = (),
    env: Sequence[str] = (),
    env_file: Mapping[str, str] | None = None,
    args: Sequence[str] = (),
    allow_changed: Sequence[str] = (),
    caller_env: Mapping[str, str] | None = None,
    on_this_machine: bool = False,
    notify: Callable[[str], None] = lambda _: None,
) -> JobSpec:
    """Load and validate a job file.

    Args:
        path: The job file.
        text: Its content, if that has been read already.
        overrides: `--set` values, as `a.b=c`.
        env: `-e` values, as `NAME` or `NAME=VALUE`.
        env_file: The variables of `--env-file`. They act like `-e`, except for the job's secrets.
        args: Arguments to append to `run`.
        allow_changed: `--allow-changed` keys.
        caller_env: The submitter's environment (default: this process's).
        on_this_machine: Also check that the workdir, script, interpreter and secrets exist.
        notify: Receives a notice for each launcher option in `run` that has no effect.

    Returns:
        The job with all defaults applied, and with references in place of its secrets' values.

    Raises:
        SpecError: The job is invalid. Its `problems` list every error.

    """
    caller = environment.snapshot() if caller_env is None else caller_env
    caller = {**caller, **(env_file or {})}
    source = read_source(path) if text is None else Source(shorten(str(path)), text)
    problems = Problems(paths())  # it gets the dotted names of all fields, to suggest one for a typo
    root = _root(source, problems)
    env_options = variables(env, caller, problems)  # a bare `-e NAME` takes its value from the caller
    folder = path.absolute().parent
    if root is None:
        raise _to_error(path, problems, Redactor())

    # JOB is the field table, which describes every field of a job.
    root = apply_overrides(normalize(root, JOB), overrides, JOB, problems)
    secrets = list_secrets(root)
    # The file's variables go into the job's `env`, where `-e` overrides them. Secrets stay out, since `env` is stored.
    env_options = {name: value for name, value in (env_file or {}).items() if name not in secrets} | env_options
    redactor = Redactor(caller.get(name, "") for name in secrets)  # keeps the secrets' values out of all messages

    def notify_safely(text: str) -> None:
        notify(redactor.redact_around_ellipses(text))

    root, job_environment = expand_variables(root, caller, env_options, notify_safely, problems)
    root = translate_run(root, folder, job_environment, notify_safely, problems)
    if (spec := _spec(root, folder, problems)) is not None:
        spec = replace(spec, env=spec.env | env_options, run=[*spec.run, *args], allow_changed=list(allow_changed))
        _check(spec, root, caller if on_this_machine else None, problems)
    if problems.count or spec is None:
        raise _to_error(path, problems, redactor)

    # The spec will be stored. So replace its secrets' values with references, and warn of those that stay exposed.
    spec = hide_secrets(spec, caller)
    for warning in describe_exposed(spec, caller):
        notify(warning)
    return spec


def load_command(
    command: Translation, name: str, overrides: Sequence[str] = (), *, on_this_machine: bool = False
) -> JobSpec:
    """Build a job from a translated command line, without a job file. Raises SpecError."""
    # The settings become a tree like that of a job file, so that the same parser checks them.
    span = Span(Source("command line", "", is_file=False), 0, 0)
    problems = Problems(paths())
    command.set("name", name)
    command.set("run", command.run)

    root = apply_overrides(apply_translation(MappingNode(span), command, span), overrides, JOB, problems)
    if (spec := _spec(root, command.workdir, problems)) is not None:
        _check(spec, root, command.environment if on_this_machine else None, problems)
    redactor = Redactor(command.environment.get(secret, "") for secret in list_secrets(root))
    if problems.count or spec is None:
        raise _to_error("command line", problems, redactor)

    spec = hide_secrets(spec, command.environment)
    command.notices = [
        *map(redactor.redact_around_ellipses, command.notices),
        *describe_exposed(spec, command.environment),
    ]
    return spec


def _to_error(path: Path | str, problems: Problems, redactor: Redactor) -> SpecError:
    count = problems.count
    message = f"{path}: {count} error{'' if count == 1 else 's'}"
    rendered = tuple(map(redactor.redact_around_ellipses, problems.rendered()))
    return SpecError(message, "`zrun schema` prints every field with its default", rendered)


def read_source(path: Path) -> Source:
    """Read the file as text, or raise SpecError."""
    name = shorten(str(path))
    try:
        # A directory is let through, because `open` then gives a clear error.
        if not (stat.S_ISREG(mode := path.stat().st_mode) or stat.S_ISDIR(mode)):
            raise SpecError(f"{name}: not a file", "pipes and devices are not supported; write the job to a file")
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except FileNotFoundError as error:
        raise SpecError(f"{name}: no such file", "create one with `zrun init`") from error
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        raise SpecError(f"{name}: cannot be read: {reason}") from error

    if path.suffix == ".py":
        hint = f"create one with `zrun init --run {path.name}`"
        raise SpecError(f"{name}: expected a job file, got a script", hint)
    if len(data) > MAX_BYTES:
        head = Source(name, data[:MAX_BYTES].decode("utf-8", "replace"))
        problem = Problem(Span(head, len(head.text), len(head.text)), "the file is larger than 1 MiB", "a job file")
        raise SpecError(f"{name}: too large", "", (problem.render(),))

    try:
        return Source(name, data.decode("utf-8-sig"))
    except UnicodeDecodeError as error:
        before = error.object[: error.start].decode()  # unlike `data`, the object has no byte order mark
        head = Source(name, before + "\N{REPLACEMENT CHARACTER}")
        span = Span(head, len(before), len(before) + 1)
        problem = Problem(span, "not UTF-8, but another encoding such as UTF-16 or Latin-1")
        raise SpecError(f"{name}: not UTF-8", "save the file as UTF-8", (problem.render(),)) from error


def _root(source: Source, problems: Problems) -> MappingNode | None:
    """Parse the text into the tree's top block, or return None after adding a problem."""
    try:
        root = parse(source)
    except BadYaml as bad:
        problems.found.append(bad.problem)
        return None
    # An empty file counts as a job without fields, so that the errors name the missing ones.
    if isinstance(root, Scalar) and root.empty:
        return MappingNode(root.span)
    if not isinstance(root, MappingNode):
        problems.add(root.span, f"{describe_node(root)} is not a job", expected="name: ... and run: ..., one per line")
        return None
    return root


def _spec(root: MappingNode, folder: Path, problems: Problems) -> JobSpec | None:
    """Parse the tree into a spec with absolute paths, or return None after adding problems."""
    values = JOB.collect(root, "", problems)
    if values is BAD:
        return None
    spec = JobSpec(**values)

    workdir = folder / spec.workdir
    python = spec.python
    # A path such as `.venv/bin/python` is relative to the workdir. A bare name such as `python3` is left to PATH.
    if python is not None and "/" in python:
        python = str(workdir / python)
    resume = spec.checkpoint.resume
    if resume not in {"auto", "never"}:
        resume = str(parse_location(resume, folder))
    checkpoint = replace(spec.checkpoint, resume=resume)

    restart = _resolve_restart(spec.restart, root)

    normalized = os.path.normpath(workdir)  # symlinks stay, so that a shared directory has the same path on every node
    return apply_observe(replace(spec, workdir=normalized, python=python, checkpoint=checkpoint, restart=restart))


def _resolve_restart(restart: Restart, root: MappingNode) -> Restart:
    """Add what follows from which fields the job sets, whatever their values are."""
    block = root.get("restart")
    if not isinstance(block, MappingNode):
        return restart
    # A field without a value, such as a bare `rules:`, asks for nothing.
    nodes = {name: node for name in _CONFIGURES_RESTARTS if (node := block.get(name)) is not None}
    configured = {name for name, node in nodes.items() if not (isinstance(node, Scalar) and node.empty)}
    has_policy = block.get("policy") is not None
    if configured and not has_policy:
        restart = replace(restart, policy="on-failure")
    budgets = nodes.get("budgets")
    if isinstance(budgets, MappingNode) and not has_policy and "max_restarts" not in configured:
        names = [name for name in Budgets.__struct_fields__ if budgets.get(name) is not None]
        restart = replace(restart, requesting_budgets=names)

    is_requested = restart.policy == "on-failure" and (has_policy or bool(configured & {"max_restarts", "budgets"}))
    return replace(restart, request_explicit=is_requested and not restart.is_requested)


def _check(spec: JobSpec, root: MappingNode, caller: Mapping[str, str] | None, problems: Problems) -> None:
    """Check constraints that involve several values and then, given the caller's environment, this machine."""
    for name in [name for name in spec.secret_names if name in spec.env]:
        hint = "remove it from env; a secret's value comes from your environment"
        problems.add(find(root, "env", name), f"{name} is a secret but is also set in env", suggestion=hint)
    secrets = root.get("secrets")
    if isinstance(secrets, SequenceNode) and len(set(spec.secrets)) < len(spec.secrets):
        problems.add(secrets.span, "secrets lists a variable twice", suggestion="keep one of the two")
    if caller is not None and not problems.count:
        check_machine(spec, root, caller, problems)
