"""Tests that share state really run on one worker."""

import subprocess
import sys
from pathlib import Path

SHARING = """
import pytest
seen = []

@pytest.mark.parametrize("number", range(12))
def test_in_order(number):
    seen.append(number)
    assert seen == list(range(number + 1))
"""


def test_the_tests_of_a_file_stay_together_and_in_order(tmp_path):
    (tmp_path / "test_sharing.py").write_text(SHARING)
    (tmp_path / "pytest.ini").write_text(f"[pytest]\npythonpath = {Path(__file__).parents[1]}\n")
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-n",
        "2",
        "-p",
        "no:schemathesis",
        "-p",
        "tests.support.plugins.scheduling",
    ]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "12 passed" in done.stdout, done.stdout + done.stderr
