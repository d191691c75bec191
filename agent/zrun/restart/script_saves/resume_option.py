"""Finds the resume option of the script's own argparse parser, and fills it in after a restart if it is clear how.

Say that the script has a `--resume` option, and that attempt 1 has saved `out/last.pt`. In attempt 2, the arguments are
parsed as always. zrun then calls the option's own action as if the user had typed `--resume out/last.pt`, so converters
and custom actions apply. In any doubt, the script runs as it was started.

The option might take a file, a folder or a keyword, so there are several *candidate values*. The `Handover` knows the
newest checkpoint and the values that earlier attempts have tried, and chooses this attempt's value.
"""

import argparse
import shlex
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.storage import reads
from zrun.restart.inputs.edits import edits_of
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.handover import Handover, Option
from zrun.restart.script_saves.latest import Checkpoint
from zrun.restart.script_saves.options import conflicts
from zrun.restart.script_saves.options.recognition import (
    find_option,
    guess_option,
    is_unset,
    resume_options,
    spelling_of,
    starting_point,
)
from zrun.restart.script_saves.options.values import suggest_arguments, values_for
from zrun.watch.rank.context import RankContext

_ANY_CHECKPOINT: Final = Checkpoint(attempt=1, step=1, path="path", folder="folder", file="file", number=1)
"""A dummy, for asking whether an option has any candidate values before there is a checkpoint."""


def install(patches: Patches, rank: RankContext) -> None:
    # The tracker follows the script's saves. With `restart.args`, the user has already said how the script resumes.
    if (tracker := hooks.current()) is not None and not rank.settings.restart_args:
        patches.around("ArgumentParser._parse_known_args", _Filler(rank, tracker.handover).parse)


class _Filler:
    """Follows the command line through the parsers that share it: a first one for a config file, or subcommands."""

    def __init__(self, rank: RankContext, handover: Handover) -> None:
        self._guard = Guard("filling in the resume option", rank.warn)
        self._handover = handover
        self._edits = edits_of(rank)
        self._may_fill = rank.settings.resume != "never"
        self._left_over: list[str] | None = None
        """The words that the previous parser has not recognized, and that the script may give to another one."""
        self._depth = 0
        """How many parsers of the command line are running. That of a subcommand runs inside its parent."""

    def parse(self, original: Callable[..., Any], parser: Any, words: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Stand in for argparse's `_parse_known_args`: parse as always, and then fill in the option if that is due."""
        command_line = list(words)
        if self._handover.is_option_known or not self._is_scripts_parser(command_line):
            return original(parser, words, *args, **kwargs)

        self._depth += 1
        try:
            parse_result = original(parser, words, *args, **kwargs)
        finally:
            self._depth -= 1

        if (tracker := hooks.current()) is not None and not self._guard.disabled:
            with self._guard, tracker.paused():  # zrun's own file operations must not count as the script's
                namespace = parse_result[0]
                self._left_over = list(parse_result[1])
                action = self._find(parser, namespace, command_line)
                # `awaits_read` holds while an earlier attempt's checkpoint may still be loaded.
                if action is not None and self._may_fill and tracker.resumption.awaits_read:
                    self._fill(parser, namespace, action, saved_files=tracker.earlier_files)
        return parse_result

    def _is_scripts_parser(self, words: list[str]) -> bool:
        """The script's parser gets the command line or a part of it. A library's gets other words."""
        is_subcommand = self._depth > 0
        return is_subcommand or words in (sys.argv[1:], self._left_over) or _is_part(words, sys.argv[1:])

    def _find(self, parser: Any, namespace: Any, command_line: list[str]) -> argparse.Action | None:
        """Return the option that zrun may fill in, if the parser has one.

        Also describe the option to the handover, which tells the user how a restart would resume, or suggests
        `restart.args` if it does not.
        """
        handover = self._handover
        action = find_option(parser, namespace, command_line)
        if action is not None:
            handover.suggested_restart_args = suggest_arguments(action)
            if values_for(action, _ANY_CHECKPOINT):
                handover.option = Option(spelling_of(action), is_set=False)
        elif handover.passed_checkpoint is None:
            # zrun has passed no checkpoint, so an option that is set was set by the user or by a default.
            for resume_action in resume_options(parser):
                if not is_unset(resume_action, namespace):
                    handover.option = Option(spelling_of(resume_action), is_set=True)
            if not resume_options(parser) and (guess := guess_option(parser, namespace)) is not None:
                handover.suggested_restart_args = suggest_arguments(guess)
        return action

    def _fill(self, parser: Any, namespace: Any, action: argparse.Action, saved_files: Iterable[Path]) -> None:
        """Give the option this attempt's candidate value, or the next one that argparse accepts."""
        if (checkpoint := self._handover.checkpoint_for_option()) is None:
            return

        # The user may have given the option a path to start from. Keep it if this job has saved there, as with
        # `--resume out/last.pt`. Any other, such as another job's checkpoint, lacks our progress and is replaced.
        start = starting_point(action, namespace)
        if start is not None and any(path.is_relative_to(start) for path in saved_files):
            return

        spelling = spelling_of(action)
        candidates = values_for(action, checkpoint, wants_folder=start is not None and reads.is_folder(start))
        if not candidates:
            return
        # If only some nodes can see the checkpoint, their ranks would resume while the others start over.
        if not self._handover.is_shared(checkpoint.attempt, Path(checkpoint.path)):
            return

        self._edits.check_before_resume()
        first_index = self._handover.trial.choose(len(candidates))
        for values in candidates[first_index:]:
            with suppress(argparse.ArgumentError, TypeError, ValueError):  # the option does not take such a value
                action(parser, namespace, parser._get_values(action, list(values)), spelling)  # noqa: SLF001 - as argparse
                self._handover.note_option_filled(shlex.join([spelling, *values]), checkpoint)
                self._handover.trial.conflicts = conflicts.describe(parser, namespace, action)
                return


def _is_part(words: list[str], command_line: list[str]) -> bool:
    """Return whether all `words` are on the command line, in this order. Each `in` consumes the iterator."""
    rest = iter(command_line)
    return bool(words) and all(word in rest for word in words)
