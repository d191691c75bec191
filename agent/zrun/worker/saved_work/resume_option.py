"""Fills in the resume option of a restarted script's own argparse parser, if it is clear how.

The script's arguments are parsed as always. The option's own action is then called with one of a few candidate values,
so converters and custom actions apply. Of what the user has given it, only the path of a starting point is replaced.
In any doubt the script runs as it was started, and the `checkpoint-not-resumed` risk suggests `restart.args`.
"""

import argparse
import re
import shlex
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core.hooks.patches import Patches
from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext
from zrun.worker.saved_work import hooks
from zrun.worker.saved_work.handover import Handover
from zrun.worker.saved_work.latest import Checkpoint

_PART: Final = "from|checkpoint|ckpt|path|file|dir|directory|folder|step|iter|iteration|epoch|training|last|latest"
_NAME: Final = re.compile(rf"(auto_?)?resume(_({_PART}))*|(checkpoint|ckpt)_resume|continue_training")
_OTHER_MEANING: Final = re.compile(r"wandb|w&b|mlflow|download|\bid\b")
_FOLDER: Final = re.compile(r"(?<![a-z])(dir|directory|folder)(?![a-z])")
_KEYWORDS: Final = ("auto", "latest", "last")
_KEYWORD: Final = re.compile(r"""["'`](auto|latest|last)["'`]""")


def install(patches: Patches, rank: RankContext) -> None:
    settings, tracker = rank.settings, hooks.current()
    if tracker is not None and tracker.earlier and settings.resume != "never" and not settings.restart_args:
        patches.around("ArgumentParser._parse_known_args", _Filler(rank, tracker.handover).parse)


class _Filler:
    """Follows the command line through the parsers that share it: a first one for a config file, or subcommands."""

    def __init__(self, rank: RankContext, handover: Handover) -> None:
        self._guard = Guard("filling in the resume option", rank.warn)
        self._handover = handover
        self._left_over: list[str] | None = None
        self._depth = 0

    def parse(self, original: Callable[..., Any], parser: Any, words: Any, /, *args: Any, **kwargs: Any) -> Any:
        given = list(words)
        ours = bool(self._depth) or given in (sys.argv[1:], self._left_over) or _is_part(given, sys.argv[1:])
        self._depth += ours
        try:
            result = original(parser, words, *args, **kwargs)
        finally:
            self._depth -= ours
        if ours and (tracker := hooks.current()) is not None and tracker.awaits_read and not self._guard.disabled:
            with self._guard, tracker.paused():
                namespace, self._left_over = result[0], list(result[1])
                self._fill(parser, namespace, given, tracker.earlier)
        return result

    def _fill(self, parser: Any, namespace: Any, given: list[str], saved: Iterable[Path]) -> None:
        action = find_option(parser, namespace, given)
        if action is None or (checkpoint := self._handover.checkpoint_for_option()) is None:
            return
        start = _starting_point(action, namespace)
        if start is not None and any(path.is_relative_to(start) for path in saved):
            return  # the script finds this job's saves there, or the user has chosen one
        option = next(name for name in sorted(action.option_strings, key=len, reverse=True) if "-no" not in name[:4])
        candidates = values_for(action, checkpoint, wants_folder=start is not None and start.is_dir())
        self._handover.suggestion = option if action.nargs == 0 else f"{option} {{{_placeholder(action)}}}"
        if not candidates or not self._handover.is_shared(checkpoint.attempt, Path(checkpoint.path)):
            return
        for values in candidates[self._handover.choose(len(candidates)) :]:
            with suppress(argparse.ArgumentError, TypeError, ValueError):  # the option does not take such a value
                action(parser, namespace, parser._get_values(action, list(values)), option)  # noqa: SLF001 - as argparse
                self._handover.filled(shlex.join([option, *values]), checkpoint)
                return


def _starting_point(action: argparse.Action, namespace: Any) -> Path | None:
    """Return the option's value if that is an existing path or a URL."""
    value = getattr(namespace, action.dest, None)
    if not isinstance(value, str | Path) or str(value) in ("", ".", *_KEYWORDS):
        return None
    return Path(value).resolve() if "://" in str(value) or Path(value).exists() else None


def _is_part(words: list[str], command_line: list[str]) -> bool:
    rest = iter(command_line)
    return bool(words) and all(word in rest for word in words)


def find_option(parser: argparse.ArgumentParser, namespace: Any, given: Sequence[str]) -> argparse.Action | None:
    """Return the parser's only resume option, if the user has left it unset or given it a starting point."""
    options = [action for action in parser._actions if action.option_strings]  # noqa: SLF001 - no public list
    named = [
        action for action in options if _NAME.fullmatch(_name(action)) and not _OTHER_MEANING.search(_help(action))
    ]
    found = [action for action in named if action.nargs != 0 or action.const is not False]
    if len(found) != 1:
        return None
    action, words = found[0], [word.partition("=")[0] for word in given if word.startswith("-") and word.strip("-")]
    related = [one for one in options if one.dest == action.dest or _NAME.fullmatch(_name(one).removeprefix("no_"))]
    exact = {name for one in options for name in one.option_strings}
    names = [name for one in related for name in one.option_strings]
    mentioned = any(name == word or (word not in exact and name.startswith(word)) for name in names for word in words)
    groups = parser._mutually_exclusive_groups  # noqa: SLF001 - as above
    exclusive = any(action in group._group_actions for group in groups)  # noqa: SLF001 - as above
    value = getattr(namespace, action.dest, None)
    unset = not value or value == -1 or str(value).lower() == "none"
    return action if (unset and not mentioned and not exclusive) or _starting_point(action, namespace) else None


def values_for(action: argparse.Action, checkpoint: Checkpoint, *, wants_folder: bool = False) -> list[list[str]]:
    """Return what may follow the option on a command line, the most likely first."""
    name, text = _name(action), _help(action)
    if action.nargs == 0:
        return [[]]
    if action.choices is not None:
        return [[str(choice)] for choice in action.choices if str(choice) in _KEYWORDS]
    if action.nargs not in (None, "?", 1) or "epoch" in name:  # the saved epoch, or the next one
        return []
    if _placeholder(action) == "step":
        named = re.search(r"step|iter", f"{name} {text}")
        return [[str(checkpoint.number)]] if named and checkpoint.number is not None else []
    keywords = _KEYWORD.findall(text)[:1]
    if action.type is bool or (isinstance(action.default, bool) and not keywords):
        return [] if "path" in text or action.type in (None, str) else [["True"]]
    first = checkpoint.folder if wants_folder or _FOLDER.search(name) else checkpoint.path
    bare = "" if action.nargs == "?" and action.const else None
    words = dict.fromkeys([first, checkpoint.file, bare, *keywords, checkpoint.folder, *(keywords or ["latest"])])
    return [[word] if word else [] for word in words if word is not None]


def _placeholder(action: argparse.Action) -> str:
    if action.type is int or re.search(r"step|iter|epoch", _name(action)):
        return "step"
    return "dir" if _FOLDER.search(_name(action)) else "checkpoint"


def _name(action: argparse.Action) -> str:
    longest = max(action.option_strings, key=lambda name: ("-no" not in name[:4], len(name)))
    return longest.lstrip("-").replace("-", "_").lower()


def _help(action: argparse.Action) -> str:
    return f"{action.help or ''} {action.metavar or ''}".lower()
