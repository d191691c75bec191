"""A test fails if zrun has disabled a hook in it, wherever the warning has landed."""

import re
import subprocess
import sys

import pytest

TESTS = """
import os
import pytest
from zrun.core.guard import Guard
from zrun.watch.rank.context import current_rank

def disable(warn):
    with Guard("a hook", warn):
        1 / 0

def test_in_this_process(capsys):
    disable(current_rank().warn)
    capsys.readouterr()

def test_in_another_process():
    disable(lambda text: os.write(2, text.encode()))

def test_in_a_job(tmp_path_factory):
    disable((tmp_path_factory.mktemp("runs") / "events.jsonl").write_text)

@pytest.mark.disables_hooks
def test_expected(tmp_path):
    disable((tmp_path / "events.jsonl").write_text)

def test_asked_for():
    current_rank().warn("steps is off because of disable_hooks: steps are not counted")
"""


@pytest.mark.disables_hooks
def test_only_an_unexpected_warning_fails_a_test(tmp_path, pytestconfig):
    (tmp_path / "test_inner.py").write_text(TESTS)
    options = [
        "-p",
        "tests.support.plugins.disabled_hooks",
        "--disable-plugin-autoload",
        f"--basetemp={tmp_path / 'base'}",
    ]
    command = [sys.executable, "-m", "pytest", *options, tmp_path / "test_inner.py"]
    done = subprocess.run(command, cwd=pytestconfig.rootpath, capture_output=True, text=True, check=False)
    failed = re.findall(r"ERROR \S*::(\w+)", done.stdout)
    assert failed == ["test_in_this_process", "test_in_another_process", "test_in_a_job"], done.stdout
