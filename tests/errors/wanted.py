"""What a user wants in each cell. This follows from the manual, and uses none of zrun's code."""

from dataclasses import dataclass
from enum import StrEnum

from tests.errors.cells import AFTER_STEP, EPOCHS, IN_STEP, Cell, Loop, When, Where, Who


class Cause(StrEnum):
    CHANCE = "chance"
    BAD_DATA = "bad data"
    BUG = "bug"


@dataclass(frozen=True)
class Wanted:
    state: str
    most_starts: int
    cause: Cause


def wanted(cell: Cell, *, has_long_setup: bool) -> Wanted:
    if _fails_at_once(cell, has_long_setup=has_long_setup):
        return Wanted("FAILED", 1, Cause.BUG)

    if cell.when is When.ONCE:
        return Wanted("SUCCEEDED", 2, Cause.CHANCE)

    if cell.when is When.EACH_EPOCH or not may_skip(cell):
        return Wanted("FAILED", 2, Cause.BUG)

    if cell.when is When.ON_SAMPLE:
        # The sample costs two restarts in each epoch.
        return Wanted("SUCCEEDED", 1 + 2 * EPOCHS, Cause.BAD_DATA)

    # Only a third start, which leaves the batch out, can tell this bug from a bad batch.
    return Wanted("FAILED", 3, Cause.BUG)


def wanted_place(cell: Cell) -> str | None:
    """Return the step that zrun should name: the one in which, or after which, the error first came."""
    if cell.where in IN_STEP:
        return f"step {IN_STEP[cell.where]}"

    if cell.where in AFTER_STEP:
        return f"after step {AFTER_STEP[cell.where]}"

    return None


def may_skip(cell: Cell) -> bool:
    """Whether zrun may suspect a batch, and leave it out."""
    if cell.where not in IN_STEP or cell.when in (When.ONCE, When.EACH_EPOCH):
        return False

    if cell.loop is Loop.PLAIN or cell.who is Who.ALL_RANKS:
        return False

    # A single rank that has never finished a step gets two starts, which leaves none for a skip.
    return (cell.where, cell.who) != (Where.FIRST_STEP, Who.ONLY_RANK)


def _fails_at_once(cell: Cell, *, has_long_setup: bool) -> bool:
    """Whether every rank raises in a job that has never trained, where a second start is not worth its time."""
    if cell.where is Where.SETUP:
        # zrun cannot tell a long set-up from the work of a script that has no steps.
        return cell.who is not Who.ONE_RANK and not has_long_setup

    return cell.where is Where.FIRST_STEP and cell.who is Who.ALL_RANKS
