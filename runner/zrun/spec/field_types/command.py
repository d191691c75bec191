"""Parses the `run` field: a script or module and its arguments, as passed to torchrun.

Launchers that zrun can translate (spec/launchers) have been removed by now. Others get a suggestion.

Besides `RunLine`, the file has the types of two similar kinds of field: `Arguments`, as in `restart.args`, and
`Commands`, for `setup`. Each type can `read` a YAML node, `show` a value as YAML data, and give its JSON `schema`.
"""

import re
import shlex
from typing import Any, Final

from zrun.spec.field_types.kinds import BAD, OMIT, Kind, ListOf, describe_node
from zrun.spec.field_types.values import TEXT
from zrun.spec.syntax.folding import restore_line_breaks
from zrun.spec.syntax.nodes import Node, Scalar, SequenceNode
from zrun.spec.syntax.problem import Problems, Wrong, quoted, validate_text
from zrun.spec.syntax.shell_words import split
from zrun.spec.syntax.variables import Variables, check_length

EXAMPLE: Final = "a script, -m module or launcher command, with its arguments, for example: train.py --lr 1e-4"
_REFUSED_LAUNCHERS: Final = frozenset(
    {
        "mpirun",
        "mpiexec",
        "srun",
        "horovodrun",
        "colossalai",
        "uv",
        "poetry",
        "conda",
        "ray",
        "nohup",
        "env",
        "sudo",
        "exec",
        "time",
    }
)
"""The programs with which `run` may not begin. Forms that zrun translates, such as `uv run`, do not get this far."""
_TRANSLATED_LAUNCHERS: Final = frozenset({"torchrun", "deepspeed", "accelerate", "uv", "poetry", "conda"})
"""The launchers that may stay in a suggested command, because zrun translates them."""
_LAUNCHER_MODULES: Final = frozenset(
    {"torch.distributed.run", "torch.distributed.launch", "torch.distributed.launcher"}
)
"""The modules that are launchers, so that `-m` with one of them does not name the user's script."""


class RunLine(Kind):
    """A string split by shell rules, or a list used verbatim."""

    expects = EXAMPLE

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        try:
            return validate_command(read_words(node))
        except Wrong as wrong:
            return self.reject(node, f"{path}: {wrong.message}", problems, wrong.suggestion)

    def show(self, value: Any) -> Any:
        line = shlex.join(value)
        # Use a list if one line would not read back as the same words, as when an argument contains a line break.
        return line if line.isprintable() and split(line) == value else list(value)

    def schema(self) -> dict[str, Any]:
        words = {"type": "array", "minItems": 1, "items": {"type": ["string", "number", "boolean"]}}
        return {"anyOf": [{"type": "string", "minLength": 1}, words]}


class Arguments(RunLine):
    """Script arguments, in either form of `run`; may be empty."""

    expects = "arguments for the script, for example: --resume last.pt"

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        if (isinstance(node, SequenceNode) and not node.items) or (isinstance(node, Scalar) and node.empty):
            return []
        try:
            return read_words(node)
        except Wrong as wrong:
            return self.reject(node, f"{path}: {wrong.message}", problems, wrong.suggestion)

    def show(self, value: Any) -> Any:
        return list(value)

    def schema(self) -> dict[str, Any]:
        words = {"type": "array", "items": {"type": ["string", "number", "boolean"]}}
        return {"anyOf": [{"type": "string", "minLength": 1}, words]}


class Commands(Kind):
    """A shell script, or a list of commands that run in order until one fails."""

    expects = "shell commands, as text or a list"
    verbatim = True

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        if not isinstance(node, SequenceNode):
            return TEXT.read(node, path, problems)
        commands = ListOf(TEXT).read(node, path, problems)
        if commands is BAD:
            return BAD
        # Braces keep each command's own `;` or `||` apart from the `&&`. The line break ends a trailing comment.
        return " &&\n".join(f"{{ {command.strip()}\n}}" for command in commands if command.strip()) or None

    def show(self, value: Any) -> Any:
        return OMIT if value is None else value

    def schema(self) -> dict[str, Any]:
        return {"anyOf": [TEXT.schema(), ListOf(TEXT).schema()]}


def read_words(node: Node, variables: Variables | None = None) -> list[str]:
    """Return the words of a command. Raises Wrong."""
    match node:
        case SequenceNode(items=[_, *_]):
            return [validate_text(check_length(_word(item))) for item in node.items]
        case Scalar(empty=False):
            # YAML may have folded the command's lines into one. The file's own text shows where they ended.
            source = node.span.source.text[node.span.start : node.span.end]
            return split(restore_line_breaks(validate_text(node.text), source), variables)
        case _:
            raise Wrong(f"{describe_node(node)} cannot be run")


def _word(item: Node) -> str:
    if not isinstance(item, Scalar):
        raise Wrong(f"{describe_node(item)} cannot be an argument")
    return item.text


def validate_command(words: list[str]) -> list[str]:
    """Return the arguments if zrun can run them. Otherwise raise Wrong with a suggestion."""
    first = words[0]
    name = first.rsplit("/", 1)[-1]
    if name in _REFUSED_LAUNCHERS:
        raise Wrong(f"run starts {quoted(first)}, but zrun starts the workers itself", _suggest_command(words))

    if first == "-m":
        if len(words) < 2 or words[1].startswith("-"):
            raise Wrong("-m without a module", "-m train.main --config configs/7b.yaml")
        if words[1] == "torch.distributed.launcher":  # zrun supports the other two of _LAUNCHER_MODULES
            raise Wrong(f"run starts {quoted(words[1])}, but zrun starts the workers itself", _suggest_command(words))
        if "/" in words[1]:
            module = words[1].removesuffix(".py").strip("./").replace("/", ".")
            hint = f"run: {shlex.join(['-m', module, *words[2:]])}"
            raise Wrong(f"-m takes the name of a module, not the path {quoted(words[1])}", hint)
    elif first.startswith("-"):
        hint = "start run with the script or -m module; set the number of workers with nproc_per_node"
        raise Wrong(f"run begins with the option {quoted(first)}", hint)
    elif re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*=.*", first):
        raise Wrong(f"run begins with a variable ({quoted(first)})", f"env: {{{first.replace('=', ': ', 1)}}}")
    elif not first:
        raise Wrong("the script's name is empty")
    elif first.endswith(".ipynb"):
        raise Wrong(f"{quoted(first)} is a notebook", f"jupyter nbconvert --to script {shlex.quote(first)}")
    return words


def _suggest_command(words: list[str]) -> str:
    """Suggest a `run` value without another launcher, and say where the launcher's options go.

    `mpirun -np 4 python train.py` gives `run: train.py  # and give -np 4 as nodes, ...`.
    """
    for index, word in enumerate(words[1:], start=1):
        starts_module = (
            word in {"-m", "--module"} and index + 1 < len(words) and words[index + 1] not in _LAUNCHER_MODULES
        )
        if word.endswith(".py") or starts_module or word in _TRANSLATED_LAUNCHERS:
            line = f"run: {shlex.join(['-m', *words[index + 1 :]] if starts_module else words[index:])}"
            dropped = shlex.join(option for option in words[1:index] if not option.startswith("python"))
            return f"{line}  # and give {dropped} as nodes, nproc_per_node, env or setup" if dropped else line
    return "write only the script and its arguments"
