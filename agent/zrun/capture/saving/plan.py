"""Records where a captured training loop is in the source, and under which conditions a restart may resume it.

To resume, zrun must rewrite the loop before the script runs. But the loop's *states*, its snapshots and checkpoints,
can be read only once the script has set its ranks up. So this *plan* is stored apart from them, in the ledger.

The *nest* is the *step loop*, which takes the training steps, together with the loops around it. A statement's *name*
is a digest of its content, so it stays the same if the user edits another part of the file.

A RefusalError says that the loop cannot be resumed. With `lasting=False`, only the existing states are unusable, as
after a change of the script's arguments, and the loop may be captured again.
"""

import ast
import hashlib
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zrun.capture.refusal import REFUSED, RefusalError
from zrun.capture.script import syntax
from zrun.capture.script.nest import Level, Nest
from zrun.capture.script.own_code import OwnCode
from zrun.core.storage import reads
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves.options.trial import OPTION_GIVEN_UP, STATE_GAVE_WAY

PLANNED: Final = "loop"
"""The ledger event that holds a plan. It means that the attempt has taken a state of the loop."""
FORMAT: Final = 1
"""The format version of a plan, and of the states that belong to it."""
Route = list[str | int]
"""A scope's name, and then the attribute names and item positions that lead from it to an object."""


@dataclass(frozen=True, slots=True)
class LoopPlan:
    """Where a captured loop is, and what it was started with. The fields are stored in the ledger."""

    training: str
    """The id of this training. Each state has it too, which ties the state to its plan."""
    python: str
    ranks: int
    arguments: str
    """A digest of the script's arguments, which may hold secrets."""
    package: str
    """The top-level package that has the step loop."""
    levels: list[list[Any]]
    """For each loop: the depth of its frame, its module, its file, its first line and its statement's name."""
    calls: list[list[Any]]
    """For each call that leads to the step loop: its file, its line and its statement's name."""
    models: list[Route]
    optimizers: list[Route]
    steps_before: int
    """The steps that the script takes before the loop."""
    format: int = FORMAT

    def check_ranks(self, ranks: int) -> None:
        """Raise RefusalError if the states are those of another number of ranks."""
        if self.ranks != ranks:
            raise RefusalError(f"the number of ranks has changed from {self.ranks} to {ranks}", lasting=False)

    def find_nest(self, ranks: int | None, arguments: list[str] | None) -> Nest:
        """Return the loops in today's source. Raises RefusalError if this attempt cannot continue the states.

        Pass None for `ranks` or `arguments` to skip that check.
        """
        if self.python != python_version():
            raise RefusalError(f"it was saved by Python {self.python}", lasting=False)
        if ranks is not None:
            self.check_ranks(ranks)
        if arguments is not None and self.arguments != digest_arguments(arguments):
            raise RefusalError("the script's arguments have changed", lasting=False)

        levels = []
        for depth, module, file, line, name in self.levels:
            source, loop = _find(file, line, name)
            assert isinstance(loop, (ast.For, ast.While))
            levels.append(Level(depth, module, source, loop))
        return Nest(OwnCode(self.package), levels, [_find(*call) for call in self.calls])


@dataclass(frozen=True, slots=True)
class Start:
    """What is known before the script runs. It has a plan and its nest if zrun has rewritten the loops for a resume."""

    arguments: list[str]
    environment: Mapping[str, str]
    plan: LoopPlan | None = None
    nest: Nest | None = None


def describe_nest(nest: Nest) -> dict[str, Any]:
    """Return the fields of a LoopPlan that stand for the nest."""
    return {
        "package": nest.own.package,
        "levels": [
            [level.depth, level.module, level.source.file, level.loop.lineno, level.source.name_of(level.loop)]
            for level in nest.levels
        ],
        "calls": [[source.file, call.lineno, source.name_of(call)] for source, call in nest.calls],
    }


def python_version() -> str:
    return f"{sys.version_info.major}.{sys.version_info.minor}"


def digest_arguments(arguments: list[str]) -> str:
    return hashlib.sha256(repr(arguments).encode()).hexdigest()[:16]


def read_plan(entry: Entry) -> LoopPlan:
    """Return the plan of a ledger entry. Raises RefusalError if it has another format."""
    if entry["plan"].get("format") != FORMAT:
        raise RefusalError("it was saved by another release of zrun", lasting=False)
    return LoopPlan(**entry["plan"])


def newest_entry(entries: Sequence[Entry]) -> Entry | None:
    """Return the plan or refusal that decides what a restart does, or None. `entries` are ordered by attempt."""
    void_attempt = _attempt_with_void_refusal(entries)
    refusals = [entry for entry in entries if entry["event"] == REFUSED and entry["attempt"] != void_attempt]
    for refusal in refusals:
        if refusal.get("lasting"):  # the loop can never be resumed
            return refusal

    plans = [entry for entry in entries if entry["event"] == PLANNED]
    # An attempt may refuse the earlier states, and then capture the loop again. So its plan is newer than its refusal.
    return max([*refusals, *plans], key=lambda entry: (entry["attempt"], entry["event"] == PLANNED), default=None)


def _attempt_with_void_refusal(entries: Sequence[Entry]) -> int | None:
    """Return the attempt whose refusal no longer counts, if any. That comes about like this:

    1. Attempt 2 refuses zrun's state, only because the script has a newer checkpoint of its own (STATE_GAVE_WAY).
    2. Later attempts cannot get the script to load that checkpoint, and zrun stops trying (OPTION_GIVEN_UP).
    3. zrun's state is now the best that is left, so the refusal of attempt 2 is void.
    """
    failed_attempts = [entry["attempt"] for entry in entries if entry["event"] == OPTION_GIVEN_UP]
    if not failed_attempts:
        return None
    refusing_attempts: list[int] = [entry["attempt"] for entry in entries if entry["event"] == STATE_GAVE_WAY]
    earlier = [attempt for attempt in refusing_attempts if attempt < failed_attempts[-1]]
    return earlier[-1] if earlier else None


def _find(file: str, line: int, name: str) -> tuple[syntax.SourceFile, ast.stmt]:
    """Find a statement by its name in today's source. `line` only words the RefusalError if it was edited."""
    exists = reads.read_or_fail_attempt(file, lambda: reads.exists(Path(file)))
    source = syntax.source_of(file) if exists else None
    statement = None if source is None else source.find(name)
    if source is None or statement is None:
        raise RefusalError(f"the statement that was at {syntax.describe_line(file, line)} was edited", lasting=False)
    return source, statement
