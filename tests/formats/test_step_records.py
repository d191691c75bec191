"""The one comparison of two steps, and the file of their records."""

import json
import math

import pytest

from zrun.formats.step_records import Part, StepRecord, StepWriter, compare

STORED = '{"step": 7, "parts": {"generators": {"torch cpu": 1842}, "losses": {"loss": 0.25}}}\n'


def compared(before, now, part=Part.LOSSES, tolerances=None):
    records = (StepRecord(7, {part: {"": value}}) for value in (before, now))
    found = compare(*records, {Part.LOSSES: 1e-3} if tolerances is None else tolerances)
    if found.changes:
        return "differs"
    return "identical" if found.identical_parts else "agrees" if found.compared_parts else "unknown"


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [
        (2.0, 2.0, "identical"),
        (2.0, 2.001, "agrees"),
        (2.0, 2.01, "differs"),
        (0.0, 0.0, "agrees"),
        (1e-7, -1e-7, "agrees"),
        (2.0, math.nan, "differs"),
        (math.nan, 2.0, "unknown"),
        (10**9, 10**9 + 1, "differs"),
        ("0.1", "0.10000001", "differs"),
        (["4", "5"], ["0", "1", "4", "5"], "identical"),
        (["4", "5"], ["4", "5", "6", "7"], "unknown"),
        (["4", "5"], [], "unknown"),
        (["4", "5"], ["0", "1"], "differs"),
    ],
)
def test_one_value(before, now, expected):
    assert compared(before, now) == expected


def test_a_small_rate_gets_no_absolute_tolerance():
    assert compared(1e-6, 2e-6, Part.RATES, {Part.RATES: 1e-3}) == "differs"


def test_floats_without_a_tolerance_and_values_of_one_record_are_not_compared():
    assert compared(1.0, 2.0, tolerances={}) == "unknown"
    assert not compare(StepRecord(7), StepRecord(7, {Part.LOSSES: {"loss": 1.0}}), {Part.LOSSES: 0.0}).compared_parts


@pytest.mark.parametrize(
    ("differing", "causes"),
    [
        ([Part.LOSSES], [Part.LOSSES]),
        ([Part.LOSSES, Part.GENERATORS], [Part.GENERATORS]),
        ([Part.WEIGHTS, Part.LOSSES, Part.SAMPLES], [Part.SAMPLES, Part.WEIGHTS]),
    ],
)
def test_a_loss_that_the_data_or_the_generators_explain_is_no_cause(differing, causes):
    before = StepRecord(7, {part: {"": 1} for part in Part})
    now = StepRecord(7, {part: {"": 1 + (part in differing)} for part in Part})
    assert compare(before, now, {}).causes == causes


def test_a_stored_line_is_read_and_written_and_a_full_file_is_replaced(tmp_path):
    record = StepRecord(7)
    record.add(json.loads(STORED)["parts"] | {"of a later release": {"": 1}})
    writer = StepWriter(tmp_path / "new" / "steps", limit=2 * len(STORED))
    for _ in range(5):
        writer.write(record.to_line())
    writer.close()
    assert {path.name: path.read_text() for path in tmp_path.glob("new/*")} == {
        "steps": STORED,
        "steps.old": 2 * STORED,
    }
