"""The state of translating another launcher's command into job fields, and the parser for launcher options."""

import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from zrun.spec.field_types.kinds import suggest_closest
from zrun.spec.syntax.problem import Wrong, quoted

LOCAL_RANK: Final = "${local_rank}"
"""torchrun's placeholder in arguments, replaced in each rank."""
RANK_ARGUMENTS: Final = (f"--local-rank={LOCAL_RANK}", f"--local_rank={LOCAL_RANK}")
"""What the launchers of torch and DeepSpeed add to the script's arguments."""


@dataclass(frozen=True, slots=True)
class Setting:
    """A field's value as it would be written. `origin` names the option; without one it is only a default."""

    value: str | list[str]
    origin: str


@dataclass(slots=True)
class Translation:
    """A command on its way to becoming a job.

    Each step of translate.py removes one launcher from the front of `run`. It records that launcher's options as
    `settings`, and those without an effect as `notices` for the user.
    """

    run: list[str]
    workdir: Path
    environment: Mapping[str, str]
    python: str = ""
    """The job's interpreter; empty for zrun's own."""
    is_executable: bool = False
    """`run` is a program, not a Python script."""
    once_per_node: bool = False
    """Each node starts the command once, so a launcher such as torchrun is left in it to start the ranks."""
    uses_shell_path: bool = False
    """Programs are those that the user's shell would run, even if zrun's own environment has others."""
    names_launcher: bool = False
    """`run` is a launcher, or a shell script that calls one."""
    for_other_nodes: bool = False
    """The result is stored, so it must not depend on this machine's GPUs."""
    settings: dict[str, Setting] = field(default_factory=dict)
    """The job's fields by dotted name, as in `{"restart.max_restarts": Setting("3", "--max-restarts")}`."""
    notices: list[str] = field(default_factory=list)

    def set(self, path: str, value: str | list[str], origin: str = "") -> None:
        """Set a field. Without an `origin`, the value is a default, which replaces nothing."""
        if origin or path not in self.settings:
            self.settings[path] = Setting(value, origin)

    def set_program(self, words: list[str], *, module: bool, no_python: bool, extra: Collection[str] = ()) -> None:
        """Continue with what the launcher would start. `extra` arguments precede the script's own."""
        if not words:
            raise Wrong("the script is missing", "add it after the launcher's options")
        if module and no_python:
            raise Wrong("--module and --no-python exclude each other", "keep one of the two")
        self.run = [*(["-m"] if module else []), words[0], *extra, *words[1:]]
        self.is_executable |= no_python

    def read_head(self, name: str | Path) -> str:
        """Return the start of a file in the working directory, or nothing if it is not readable."""
        file = self.workdir / name
        if not os.path.isfile(file) or not os.access(file, os.R_OK):  # noqa: PTH113 - Path.is_file may raise
            return ""
        with file.open(encoding="utf-8", errors="replace") as text:
            return text.read(1 << 16)

    def note_ignored_option(self, option: str, reason: str) -> None:
        self.notices.append(f"ignoring {option}: {reason}")


@dataclass(frozen=True, slots=True)
class OptionParser:
    """Parses a launcher's options as argparse does, but stops at the script and never inspects its arguments."""

    launcher: str
    names: Collection[str]
    """All long options, with dashes between words and none in front."""
    flags: Collection[str]
    """The options that take no value."""
    short: Mapping[str, str]
    """The long name of each short option, as in `{"-m": "module"}`."""
    optional: Collection[str] = ()
    """The options that take a value only after `=`. Without one, their value is empty."""
    advice: Mapping[str, str] = field(default_factory=dict)
    """Hints for the user about options that the launcher lacks, by name."""
    refused: Mapping[str, str] = field(default_factory=dict)
    """Hints about options that the launcher has and zrun does not take, by name."""

    def parse(self, words: list[str]) -> tuple[list[tuple[str, str]], list[str]]:
        """Return the (name, value) pairs and the remaining words. A flag's value is "1". Raises Wrong."""
        options = []
        rest = list(words)
        while rest and rest[0].startswith("-"):
            if (word := rest.pop(0)) == "--":
                break

            name, value = self._split(word)
            if name in self.flags:
                if value is not None:
                    raise Wrong(f"--{name} takes no value")
                value = "1"
            elif name in self.optional:
                value = value or ""
            elif value is None:
                if not rest or (rest[0].startswith("--") and " " not in rest[0]):  # as argparse decides
                    raise Wrong(f"{word} needs a value", f"if the value starts with --, write {word}=VALUE")
                value = rest.pop(0)
            options.append((name, value))

        return options, rest

    def _advise(self, name: str) -> str:
        """Say what to do about an option that this launcher lacks."""
        if name in self.advice:
            return self.advice[name]
        misplaced = "put the script's options after the script"
        closest = suggest_closest(f"--{name}", [f"--{candidate}" for candidate in self.names])
        return f"{closest} Otherwise, {misplaced}" if closest else misplaced

    def _split(self, word: str) -> tuple[str, str | None]:
        """Return the option's full name, and its value if the word includes one. Raises Wrong."""
        if word[:2] in self.short:
            return self.short[word[:2]], word[2:].removeprefix("=") or None

        option, equals, value = word.partition("=")
        name = option.removeprefix("--").replace("_", "-")
        matches = [name]
        if name not in self.names:  # it may be an abbreviation
            matches = [candidate for candidate in self.names if candidate.startswith(name)]
        if name in self.refused:
            raise Wrong(f"zrun does not take the option {quoted(option)}", self.refused[name])
        if not matches:
            raise Wrong(f"{self.launcher} has no option {quoted(option)}", self._advise(name))
        if len(matches) > 1:
            raise Wrong(f"{quoted(option)} is ambiguous", " or ".join(f"--{candidate}" for candidate in matches))
        return matches[0], value if equals else None
