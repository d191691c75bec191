"""A rank warns about a library of an untested version, and gives an old torch its own variable."""

import os
import sys
from types import ModuleType
from unittest.mock import Mock

import pytest

from zrun.core.env import FLIGHT_DUMP_FILES
from zrun.core.hooks import patches
from zrun.core.hooks.table import SUPPORTED
from zrun.watch.process.library_versions import adapt_to_torch, warn_if_untested

NEWEST = SUPPORTED["torch"][1]


@pytest.mark.parametrize(
    ("library", "version", "rank", "attempt", "warnings"),
    [
        ("torch", f"{NEWEST}.1+cu132", 0, 1, 0),
        ("torch", "2.9.0", 0, 1, 0),
        ("torch", "", 0, 1, 0),
        ("torch", "2.100.0.dev20300101", 0, 1, 0),
        ("torch", "2.100.0.dev20300101", 0, 2, 1),
        ("accelerate", "1.100.0", 0, 1, 0),
        ("accelerate", "1.100.0", 0, 3, 1),
        ("accelerate", "1.100.0", 1, 3, 0),
        ("torch", "3.0.0", 0, 1, 1),
        ("torch", "3.0.0", 1, 1, 0),
        ("torch", "3.0.0", 0, 2, 0),
        ("transformers", "4.9.0", 0, 1, 1),
        ("transformers", "5.0.0.dev0", 0, 1, 0),
        ("lightning", "9.0.0", 0, 1, 1),
        ("deepspeed", f"{SUPPORTED['deepspeed'][1]}.9", 0, 1, 0),
    ],
)
def test_a_newer_minor_version_is_named_at_a_resume_and_other_untested_ones_at_the_start(
    monkeypatch, library, version, rank, attempt, warnings
):
    monkeypatch.setitem(sys.modules, "package", Mock(__version__=version))
    monkeypatch.setattr(patches, "_process", [])
    patches.configure((), (said := []).append)
    for _ in range(2):
        warn_if_untested(
            Mock(rank=rank, attempt=attempt, is_forked_child=False), library, ModuleType("package.trainer")
        )
    assert [text.partition(" is outside")[0] for text in said] == [f"{library} {version}"] * warnings


@pytest.mark.parametrize(("version", "expected"), [("2.7.1", "/dumps/rank_"), ("2.8.0", "")])
def test_the_deprecated_variable_is_set_only_where_it_is_the_only_one(monkeypatch, version, expected):
    current, deprecated = FLIGHT_DUMP_FILES
    monkeypatch.setenv(current, "/dumps/rank_")
    monkeypatch.setenv(deprecated, "")
    adapt_to_torch(version)
    assert os.environ[deprecated] == expected
