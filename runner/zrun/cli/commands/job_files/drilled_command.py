"""Reads the command line of `zrun drill` where it has a command or a script in the place of a job file.

Such a line mixes the options of the drill, of `zrun` and of torchrun. `split` separates them before click sees them,
and `read` turns the command into a DrillRequest.

A *drill* runs a job without and with injected faults, and compares the results. In `zrun drill --steps 50
--nproc-per-node 2 train.py`, the drill's own option is `--steps`, torchrun's is `--nproc-per-node`, and the program is
train.py.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import msgspec

from zrun.cli.commands.running import torchrun_form
from zrun.cli.commands.running.run import read_request
from zrun.cli.output import console
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.drill.runs import DrillRequest
from zrun.launch.command_form import Form, choose_form
from zrun.spec.launchers import torchrun
from zrun.spec.launchers.translation import Translation
from zrun.spec.syntax.env_file import read_env_files
from zrun.spec.syntax.problem import Wrong

_DRILL_OPTIONS: Final = ("fault", "steps", "within", "env", "env-file", "set", "json", "help")
_OF_A_RESUME: Final = ("step", "skip-batches")
"""The parser leaves out these options of `zrun`, which only a resume takes."""
_PARSER: Final = replace(
    torchrun_form.PARSER,
    launcher="zrun drill",
    names=sorted({*torchrun_form.PARSER.names, *_DRILL_OPTIONS}.difference(_OF_A_RESUME)),
    flags=(*torchrun_form.PARSER.flags, "json"),
    short={**torchrun_form.PARSER.short, "-e": "env"},
)
_REFUSED: Final = ("resume", "allow-changed", "observe", "copy-code", "dry-run")
_SET_BY_DRILL: Final = ("fresh", "name", "run-dir")
"""These options are accepted, but not passed on, because the drill chooses them for each run."""


@dataclass(frozen=True, slots=True)
class Words:
    """A command line, split by who reads each part."""

    own: list[str]
    """The drill's options."""
    options: list[tuple[str, str]]
    """The options of `zrun` and of torchrun, such as `("nproc-per-node", "2")`."""
    program: list[str]


def split(words: list[str]) -> Words | None:
    """Return None if the words name a job file, or nothing. Raises UsageError."""
    try:
        pairs, program = torchrun.parse_with_installed(_PARSER, words, lambda text: console.say(f"zrun: {text}"))
    except Wrong as wrong:
        raise UsageError(wrong.message, wrong.suggestion) from None
    if not program or _is_job_file(Path(program[0])):
        return None
    own = [_to_word(name, value) for name, value in pairs if name in _DRILL_OPTIONS]
    return Words(own, [(name, value) for name, value in pairs if name not in _DRILL_OPTIONS], program)


def _is_job_file(path: Path) -> bool:
    """Whether the path is a job file. That may have any name, so an unknown suffix is judged by the contents."""
    if path.suffix in (".yaml", ".yml", ".json"):
        return True
    if path.suffix in (".py", ".sh"):
        return False

    # The empty Translation serves only to read the start of the file.
    head = Translation([], Path.cwd(), {}).read_head(path)
    # A job file has a `run:` field. A script with a shebang may have such a line too, as in a here-document.
    return any(line.startswith("run:") for line in head.splitlines()) and not head.startswith("#!")


def _to_word(name: str, value: str) -> str:
    return f"--{name}" if name in _PARSER.flags else f"--{name}={value}"


def read(words: Words, variables: Sequence[str], env_files: Sequence[Path], overrides: Sequence[str]) -> DrillRequest:
    """Return the request for the command, which is checked as `zrun` would check it. Raises UsageError."""
    typed_options = dict(words.options)
    if refused := [name for name in _REFUSED if name in typed_options]:
        raise UsageError(f"a drill does not take --{refused[0]}", "leave it out")

    pairs = [*words.options, *(("set", override) for override in overrides)]
    try:
        # The form is RANKS if zrun takes torchrun's place, and so reads its PET_* variables. Otherwise the program is
        # a whole command. It is judged as in `zrun PROGRAM`, without the word `run`.
        form = choose_form(typed_options, words.program, env.snapshot(), says_run=False)
        options = (torchrun.options_from_environment(env.snapshot()) if form is Form.RANKS else {}) | typed_options
        spec = read_request(form, options, pairs, words.program).spec
    except Wrong as wrong:
        raise UsageError(wrong.message, wrong.suggestion) from None
    if form is not Form.RANKS:  # the number of ranks is known only when the command launches them
        spec = msgspec.structs.replace(spec, nproc_per_node="auto")

    assigned = dict(variable.split("=", 1) for variable in variables if "=" in variable)
    return DrillRequest(
        None,  # there is no job file
        spec,
        tuple(words.program),
        tuple(_to_word(name, value) for name, value in pairs if name not in _SET_BY_DRILL),
        variables=read_env_files(env_files, env.snapshot()) | assigned,
        parent=Path(typed_options.get("run-dir", ".")),
    )
