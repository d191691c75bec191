"""Compares a job's verdict with what a user wants. Simulated and real jobs get the same checks."""

import re
from pathlib import Path

from tests.errors.cells import Cell, When, Where
from tests.errors.wanted import Cause, may_skip, wanted, wanted_place

from zrun.cli.output.verdict import format_verdict
from zrun.decisions.views.schema import JobVerdict

SCRIPTS = Path(__file__).parent / "scripts"

_PLACE = re.compile(r"(?:after +)?step \d+")
_PLACE_ROW = re.compile(r"^  (?:at|after) .*", re.MULTILINE)
_BUG = re.compile(r"^  decided .*(bug|deterministic)", re.MULTILINE)


def raising_line() -> str:
    source = (SCRIPTS / "task.py").read_text()
    lines_before = source.partition("raise ValueError")[0].count("\n")
    return f"task.py:{lines_before + 1}"


def check(cell: Cell, verdict: JobVerdict, *, has_long_setup: bool) -> None:
    text = "\n".join(format_verdict(verdict, "runs/job"))
    print(text)

    outcome = wanted(cell, has_long_setup=has_long_setup)
    assert verdict["state"] == outcome.state
    assert len(verdict["attempts"]) <= outcome.most_starts
    assert _read_cause(text) == outcome.cause

    faults = [incident for incident in verdict["incidents"] if not incident["suspicion"]]
    assert {fault["where"] for fault in faults} == {raising_line()}
    assert _read_place(faults[0]["headline"]) == wanted_place(cell)
    if not may_skip(cell):
        assert {fault["class"] for fault in faults} == {"crash"}

    if outcome.state == "FAILED":
        assert raising_line() in text
        assert _read_place("".join(_PLACE_ROW.findall(text))) == wanted_place(cell)

    if (cell.where, cell.when) == (Where.LAST_BATCH, When.ALWAYS):
        assert "last batch" in text


def _read_cause(text: str) -> Cause | None:
    if _BUG.search(text):
        return Cause.BUG

    if "\n  skipped " in text:
        return Cause.BAD_DATA

    if "\n  survived " in text:
        return Cause.CHANCE

    return None


def _read_place(text: str) -> str | None:
    match = _PLACE.search(text)
    if match is None:
        return None
    return " ".join(match[0].split())
