"""Formatting of timestamps, byte counts and ranks."""

from datetime import datetime

from zrun.core.strings.formatting import format_ranks, format_size, format_timestamp


def test_timestamps_are_in_utc():
    assert format_timestamp(86400.25) == "1970-01-02T00:00:00.250Z"
    assert format_timestamp(0.75, timespec="seconds") == "1970-01-01T00:00:00Z"
    assert format_timestamp(datetime.fromisoformat("2026-01-31T12:00:00+02:00")) == "2026-01-31T10:00:00.000Z"


def test_sizes_use_the_largest_unit_that_fits():
    expected = {0: "0 B", 1023: "1023 B", 1024: "1.0 KiB", 3 << 19: "1.5 MiB", 1 << 50: "1024.0 TiB"}
    assert {count: format_size(count) for count in expected} == expected


def test_consecutive_ranks_form_ranges():
    assert format_ranks([3, 3]) == "rank 3"
    assert format_ranks([5, 2, 0, 1, 8, 7]) == "ranks 0-2, 5, 7-8"
