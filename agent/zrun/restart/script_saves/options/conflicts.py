"""Finds the option beside which a script refuses to resume, such as the `--pretrained` of a fine-tuning.

It only words the advice of a job that has failed with every value for its resume option. zrun changes no other option.
"""

import argparse
import re
import traceback
from dataclasses import dataclass
from typing import Any

from zrun.core.errors import OptionConflict, message_of
from zrun.restart.script_saves.options.recognition import spelling_of
from zrun.restart.script_saves.options.values import suggest_arguments


@dataclass(frozen=True, slots=True)
class GivenOption:
    """An option that is off by default, and that the user has turned on."""

    spelling: str
    dest: str
    can_be_emptied: bool
    """The parser takes an empty value, and makes a false one of it. That is not so for `type=Path` or a switch."""


@dataclass(frozen=True, slots=True)
class Conflicts:
    """What is known of a parser whose resume option zrun has filled in. Spawned workers get a pickled copy."""

    resume_dest: str = ""
    resume_arguments: str = ""
    """The option's likeliest value, as `restart.args`."""
    given: tuple[GivenOption, ...] = ()

    def find(self, error: BaseException | None) -> OptionConflict | None:
        """Return the option that the error names, if it names exactly one."""
        text = "" if error is None else _text_of(error)
        # A bare word such as "model" names an option only in a text that also names the resume option.
        speaks_of_options = _has_word(text, self.resume_dest)
        named = [
            option
            for option in self.given
            if _has_word(text, option.spelling) or (speaks_of_options and _has_word(text, option.dest))
        ]
        if len(named) != 1:
            return None

        option = named[0].spelling
        has_arguments = named[0].can_be_emptied and bool(self.resume_arguments)
        return {"option": option, "restart_args": f"{option}= {self.resume_arguments}" if has_arguments else ""}


def describe(parser: argparse.ArgumentParser, namespace: Any, resume: argparse.Action) -> Conflicts:
    given = [
        GivenOption(spelling_of(action), action.dest, _can_be_emptied(action))
        for action in parser._actions  # noqa: SLF001 - no public list
        if action is not resume and _is_turned_on(action, namespace)
    ]
    return Conflicts(resume.dest, suggest_arguments(resume), tuple(given))


def _is_turned_on(action: argparse.Action, namespace: Any) -> bool:
    # Only plain values are compared, because an option's type may be anything, such as an array.
    is_optional = bool(action.option_strings) and not action.required
    return is_optional and _is_off(action.default) and not _is_off(getattr(namespace, action.dest, None))


def _is_off(value: Any) -> bool:
    return value is None or (isinstance(value, str | int | list) and not value)


def _can_be_emptied(action: argparse.Action) -> bool:
    stores_text = type(action) is argparse._StoreAction and action.type in (None, str)  # noqa: SLF001 - no public name
    return stores_text and action.nargs in (None, "?") and action.choices is None and spelling_of(action)[:2] == "--"


def _text_of(error: BaseException) -> str:
    """Return what the script has said. That of a bare `assert` is its line."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_code is argparse.ArgumentParser.error.__code__:  # its SystemExit has only a status
            return str(frame.f_locals["message"])
    frames = traceback.extract_tb(error.__traceback__)
    is_bare = isinstance(error, AssertionError) and not error.args
    return (frames[-1].line or "") if is_bare and frames else message_of(error)


def _has_word(text: str, name: str) -> bool:
    """Whether the name stands in the text by itself, and not in a path. Dashes and underscores count alike."""
    pattern = rf"(?<![^\W_])(?<!\w_)(?<!/){re.escape(name.replace('-', '_'))}(?![\w/]|\.\w)"
    return re.search(pattern, text.replace("-", "_"), re.IGNORECASE) is not None
