"""A rank warns about a torch that is newer than the tested ones, and gives an old one its own variable."""

import os
from unittest.mock import Mock

import pytest

from zrun.core.env import FLIGHT_DUMP_FILES
from zrun.core.hooks.table import SUPPORTED
from zrun.worker.hook_installer import adapt_to_torch

NEWEST = SUPPORTED["torch"][1]


@pytest.mark.parametrize(
    ("version", "rank", "attempt", "warnings"),
    [
        (f"{NEWEST}.1+cu132", 0, 1, 0),
        ("2.9.0", 0, 1, 0),
        ("", 0, 1, 0),
        ("2.100.0.dev20300101", 0, 1, 1),
        ("3.0.0", 0, 1, 1),
        ("3.0.0", 1, 1, 0),
        ("3.0.0", 0, 2, 0),
    ],
)
def test_one_warning_per_job(version, rank, attempt, warnings):
    context = Mock(rank=rank, attempt=attempt, child=False)
    adapt_to_torch(context, version)
    assert context.warn.call_count == warnings


@pytest.mark.parametrize(("version", "expected"), [("2.7.1", "/dumps/rank_"), ("2.8.0", "")])
def test_the_deprecated_variable_is_set_only_where_it_is_the_only_one(monkeypatch, version, expected):
    current, deprecated = FLIGHT_DUMP_FILES
    monkeypatch.setenv(current, "/dumps/rank_")
    monkeypatch.setenv(deprecated, "")
    adapt_to_torch(Mock(), version)
    assert os.environ[deprecated] == expected
