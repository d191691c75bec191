"""The concrete field types of job.yaml: names, durations, sizes, signals, budgets and ranges.

Each function parses or writes one form of value, and raises Wrong for a mistake. The constants combine them with a
description and a JSON schema into the types that fields.py uses; see `ScalarKind` in kinds.py.
"""

import re
import signal
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks import table
from zrun.core.ids import dns_label, is_job_name
from zrun.core.states import UNCHARGED, FaultClass
from zrun.core.storage.path import find_url_problem
from zrun.core.strings.pattern import Pattern
from zrun.spec.field_types import units
from zrun.spec.field_types.kinds import OMIT, Kind, ListOf, MapOf, ScalarKind, find_word, or_word, suggest_closest
from zrun.spec.job import DEFAULT_BACKOFF, Backoff, Checkpoint
from zrun.spec.syntax.nodes import Node, Scalar
from zrun.spec.syntax.problem import Problems, Wrong, quoted

FAULTS: Final = tuple(fault.value for fault in FaultClass if fault not in UNCHARGED)
"""The fault classes that a job file may name: those that are charged to a restart budget."""
_SIGNALS: Final = tuple(sorted(member.name.removeprefix("SIG") for member in signal.Signals))
_VARIABLE: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]*")
_INTERFACE: Final = re.compile(r"[^\s/]{1,15}")
"""Interface names that the kernel accepts."""
_HOOK_NAMES: Final = "all, gpu, or names that `zrun doctor --hooks` lists"


def number(expects: str, at_least: int = 0, at_most: int = units.LARGEST) -> ScalarKind:
    form = {"type": "integer", "minimum": at_least, "maximum": at_most}

    def parse(text: str) -> int:
        # A user who writes "unlimited" for a field with a maximum is told that maximum.
        if at_most < units.LARGEST and find_word(text, ("unlimited", "all")):
            raise Wrong(f"{quoted(text)} is not a whole number", f"{at_most}, the largest allowed")
        return units.parse_integer(text, at_least=at_least, at_most=at_most)

    return ScalarKind(expects, parse, form, int)


def duration(at_least_s: float = 0.0, *, above_zero: bool = True) -> ScalarKind:
    def parse(text: str) -> float:
        value = units.duration_s(text)
        if above_zero and value <= 0:
            raise Wrong(f"{quoted(text)} must be greater than zero")
        if value < at_least_s:
            raise Wrong(f"{quoted(text)} is too short", f"{units.show_duration(at_least_s)} or more")
        return value

    return ScalarKind(units.DURATION, parse, {"type": "string", "pattern": units.DURATION_FORM}, units.show_duration)


def omitted_if_none(kind: ScalarKind) -> ScalarKind:
    """Make a type optional: None is omitted when the job is written."""
    return replace(kind, write=lambda value: OMIT if value is None else kind.write(value))


def _boolean(text: str) -> bool:
    word = {"1": "true", "0": "false"}.get(text) or find_word(text, ("true", "false"))
    if word is None:
        raise Wrong(f"{quoted(text)} is neither true nor false", "write true or false")
    return word == "true"


def _only_false(text: str) -> bool:
    """Parse a field that accepts only false, such as whether a standby initializes CUDA."""
    if _boolean(text):
        raise Wrong(f"{text} is not supported", "set it to false")
    return False


def _path(text: str) -> str:
    if not text or "\n" in text:
        raise Wrong(f"{quoted(text)} is not a path")
    return text


def _path_or_url(text: str) -> str:
    """A path, or the URL of an object store's prefix."""
    if reason := find_url_problem(_path(text)):
        raise Wrong(f"{quoted(text)} cannot hold checkpoints: {reason}")
    return text


def _job_name(text: str) -> str:
    if is_job_name(text):
        return text
    raise Wrong(f"{quoted(text)} is not a job name", f"for example {dns_label(text)}")


def variable(text: str) -> str:
    """The name of an environment variable."""
    if not _VARIABLE.fullmatch(text):
        raise Wrong(f"{quoted(text)} is not the name of a variable", "letters, digits, _ . -, for example NCCL_DEBUG")
    return text


def _interface(text: str) -> str:
    if not _INTERFACE.fullmatch(text):
        raise Wrong(f"{quoted(text)} is not the name of a network interface", "for example eth0; `ip link` lists them")
    return text


def check_env_name(text: str) -> None:
    """Validate a name in `env`. Launcher variables are rejected rather than silently overwritten."""
    variable(text)
    if env.is_reserved(text):
        raise Wrong(f"{text} is set by zrun for each rank", "remove it")


def signal_name(text: str) -> str:
    names_by_number = {str(member.value): member.name for member in signal.Signals}
    name = names_by_number.get(text, text.upper()).removeprefix("SIG")
    if name not in _SIGNALS:
        raise Wrong(
            f"{quoted(text)} is not a signal",
            suggest_closest(name.lower(), [other.lower() for other in _SIGNALS]).upper(),
        )
    return name


def _preemption_signal(text: str) -> str:
    name = signal_name(text)
    # KILL and STOP cannot be caught. The others already mean a child's exit, Ctrl-C and the end of a suspension.
    if name in {"KILL", "STOP", "CHLD", "INT", "CONT"}:
        raise Wrong(f"{name} cannot announce a preemption", "TERM or USR1")
    return name


def _regex(text: str) -> str:
    try:
        re.compile(text)
    except (re.error, OverflowError, RecursionError) as error:
        raise Wrong(f"{quoted(text)} is not a regular expression: {error}") from error
    return text


def _re2_regex(text: str) -> str:
    """Require RE2 syntax, because the pattern runs in a coordinator that other jobs may share."""
    try:
        return Pattern(text).pattern
    except ValueError as error:
        hint = "use RE2 syntax, without lookarounds or backreferences"
        raise Wrong(f"{quoted(text)} is not a supported regular expression: {error}", hint) from error


def _step_regex(text: str) -> str:
    if "step" not in re.compile(_regex(text)).groupindex:
        raise Wrong("no group named step", r"for example 'step[ =:]+(?P<step>\d+)'")
    return text


def _checkpoint_interval(text: str) -> tuple[int | None, float | None, int | None, bool, bool]:
    """Parse `checkpoint.every` into five fields of the spec.

        Text        steps   seconds   epochs   auto    explicit
        500 steps   500     None      None     False   True
        auto        None    600.0     None     True    False

    With `auto`, the ranks choose the interval, and the 600 seconds serve only for estimates.
    """
    if find_word(text, ("auto",)):
        return None, 600.0, None, True, False
    return *units.checkpoint_interval(text), False, True


def _show_checkpoint_interval(value: tuple[int | None, float | None, int | None, bool, bool]) -> Any:
    """Leave the default out, because it would read back as an interval that the user has typed."""
    steps, seconds, epochs, auto, explicit = value
    if auto:
        return "auto"
    if not explicit and steps == Checkpoint().every_steps:
        return OMIT
    return units.show_checkpoint_interval((steps, seconds, epochs))


def _memory_cadence(text: str) -> str:
    if word := find_word(text, ("auto", "off")):
        return word
    units.parse_steps_or_duration(text)  # only validates, since the spec stores the text
    return text


def _resume(text: str) -> str:
    if "/" in text:
        return _path_or_url(text)
    if word := find_word(text, ("never", "auto", "latest", "last", "newest", "true")):
        return "never" if word == "never" else "auto"
    hint = f"./{text} for a folder beside the job file"
    raise Wrong(f"{quoted(text)} is neither auto, never nor a path", hint)


def _backoff(text: str) -> Backoff:
    low, high = units.parse_range(text, "..", units.duration_s, "MIN..MAX")
    return Backoff(low, high)


def _show_backoff(value: Backoff) -> str:
    low = units.show_duration(value.min_s)
    high = units.show_duration(value.max_s)
    return low if low == high else f"{low}..{high}"


def _fault(text: str) -> str:
    if (fault := find_word(text, FAULTS)) is None:
        raise Wrong(f"{quoted(text)} is not a class of fault", suggest_closest(text, FAULTS) or " | ".join(FAULTS))
    return fault


def _any_name(text: str) -> None:
    if not text or len(text) > 256 or not text.isprintable():
        raise Wrong(f"{quoted(text)} is not a name")


def _phase(text: str) -> None:
    built_in = {"setup", "first_step", "step", "eval", "save", "exit"}
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9_.-]{0,47}", text):
        raise Wrong(f"{quoted(text)} is not the name of a phase", "letters, digits, _ . and -, at most 48")
    if text in built_in:
        raise Wrong(f"{text} is a built-in phase", f"watchdog.{text}")


# The types. ScalarKind takes what an error says is expected, the parser, the JSON schema and optionally the writer.
# MapOf takes the type of the values, the check and the schema of the keys, and what is expected.
_STRING: Final = {"type": "string"}
_ANY_TEXT: Final = ScalarKind("text", str, {"type": ["string", "number", "boolean"]}, verbatim=True)
_NONEMPTY_STRING: Final = {"type": "string", "minLength": 1}

TEXT: Final = ScalarKind("text", str, _STRING, verbatim=True)
PATH: Final = ScalarKind("a path", _path, _NONEMPTY_STRING)
PLACE: Final = ScalarKind("a path, or a URL such as s3://bucket/runs/a", _path_or_url, _NONEMPTY_STRING)
BOOLEAN: Final = ScalarKind("true or false", _boolean, {"type": "boolean"}, bool)
FALSE: Final = replace(BOOLEAN, parse=_only_false)
JOB_NAME: Final = ScalarKind(
    "letters and digits of any script, and - _ . (not first), at most 63 characters",
    _job_name,
    # The pattern excludes all of ASCII except letters and digits, and after the first character also allows - _ .
    {"type": ["string", "integer"], "pattern": r"^[^\x00-/:-@\[-`{-\x7f][^\x00-,/:-@\[-^`{-\x7f]{0,62}$"},
)
VARIABLE: Final = ScalarKind(
    "the name of a variable", variable, {"type": "string", "pattern": "^[A-Za-z_][A-Za-z0-9_]*$"}
)
INTERFACE: Final = ScalarKind("a network interface such as eth0, or auto", _interface, _NONEMPTY_STRING)
NODES: Final = ScalarKind(
    "a number of nodes, or MIN:MAX such as 3:4",
    units.nodes,
    {"anyOf": [{"type": "integer", "minimum": 1}, {"type": "string", "pattern": "^[0-9]+(:[0-9]+)?$"}]},
    units.show_nodes,
)
SIZE: Final = ScalarKind(units.SIZE, units.size_bytes, {"type": "string", "pattern": units.SIZE_FORM}, units.show_size)
STEPS: Final = ScalarKind(
    "a number of steps such as 1000 steps",
    units.steps,
    {"type": ["string", "integer"], "minimum": 1, "pattern": "^[0-9]+ ?steps?$"},
    lambda value: f"{value} steps",
)
CADENCE: Final = ScalarKind(
    "auto, N steps, N epochs or a duration, for example 500 steps or 10m",
    _checkpoint_interval,
    {
        "anyOf": [
            {"const": "auto"},
            STEPS.json_schema,
            {"type": "string", "pattern": "^[0-9]+ ?epochs?$"},
            {"type": "string", "pattern": units.DURATION_FORM},
        ]
    },
    _show_checkpoint_interval,
)
MEMORY_CADENCE: Final = ScalarKind("auto, off, N steps or a duration", _memory_cadence, _NONEMPTY_STRING)
RESUME: Final = ScalarKind("auto, never, or a path or URL with a / in it", _resume, _NONEMPTY_STRING)
BACKOFF: Final = ScalarKind("a duration or MIN..MAX such as 1s..60s", _backoff, _NONEMPTY_STRING, _show_backoff)
BUDGET: Final = or_word(number("a number of restarts", at_most=1_000_000), "unlimited")
LIMIT: Final = or_word(duration(0.1), "auto")
PREEMPT_SIGNAL: Final = ScalarKind("a signal such as TERM or USR1", _preemption_signal, _NONEMPTY_STRING)
SIGNAL: Final = ScalarKind(
    "a signal such as SEGV or KILL",
    lambda text: f"SIG{signal_name(text)}",
    _NONEMPTY_STRING,
    lambda value: value.removeprefix("SIG"),
)
FAULT: Final = ScalarKind(" | ".join(FAULTS), _fault, {"enum": list(FAULTS)})
REGEX: Final = ScalarKind("a regular expression", _re2_regex, _STRING, verbatim=True)
STEP_REGEX: Final = omitted_if_none(
    ScalarKind(r"a regular expression with (?P<step>\d+) in it", _step_regex, _STRING, verbatim=True)
)
LABELS: Final = MapOf(_ANY_TEXT, _any_name, _STRING, "a block of names and string values")
ENV: Final = MapOf(
    _ANY_TEXT,
    check_env_name,
    {"pattern": "^[A-Za-z_][A-Za-z0-9_]*$"},
    "a block of variables, for example {NCCL_DEBUG: WARN}",
)
PHASES: Final = MapOf(
    duration(0.1), _phase, _NONEMPTY_STRING, "a block of phases and durations, for example {tokenize: 1h}"
)
BACKOFFS: Final = MapOf(
    BACKOFF,
    _fault,
    {"enum": list(FAULTS)},
    "a block of fault classes and durations, for example {crash: 1s..60s}",
    lambda: dict[str, Any](DEFAULT_BACKOFF),
)


def _hook_name(text: str) -> str:
    names = table.names()
    if text in names:
        return text
    # A hook's name includes the defining module. So for `torch.save`, look for a name like `torch.serialization.save`.
    first = text.partition(".")[0]
    last = text.rpartition(".")[2]
    full_names = [name for name in names if name.endswith(f".{last}") and first in name.split(".")]
    hint = f"did you mean {full_names[0]}?" if full_names else suggest_closest(text, names)
    raise Wrong(f"{quoted(text)} is not the name of a hook or a feature", hint)


class _Names(Kind):
    """Names, as a list or separated by commas."""

    def __init__(self, expects: str, parse: Callable[[str], str]) -> None:
        self.expects = expects
        self._list = ListOf(ScalarKind(expects, parse, _STRING), expects)
        self._line = ScalarKind(expects, lambda text: [parse(word.strip()) for word in text.split(",")], _STRING)

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        kind = self._line if isinstance(node, Scalar) and not node.empty else self._list
        return kind.read(node, path, problems)

    def show(self, value: Any) -> Any:
        return list(value)

    def schema(self) -> dict[str, Any]:
        return {"anyOf": [self._line.schema(), self._list.schema()]}


def _attribute_name(text: str) -> str:
    # A name, followed by any number of `.name` or `[key]`. A name may contain the wildcard `*`.
    if not re.fullmatch(r"[\w*][\w*+]*(\.[\w*]+|\[[^\]]*\])*", text):
        raise Wrong(f"{quoted(text)} is not an attribute's name, such as started or MyCallback.started")
    return text


HOOK_NAMES: Final = _Names(_HOOK_NAMES, _hook_name)
ATTRIBUTE_NAMES: Final = _Names("names of attributes", _attribute_name)
