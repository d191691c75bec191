"""The release check chooses its long tests by their durations, and repeats nothing that its commit has passed."""

import json
import os
import subprocess
import sys

import pytest
from tests.support.release import UNMEASURED_S, choose, estimate_durations

DURATIONS = {"table[slow]": 50, "table[fast]": 20, "other[a]": 5, "other[b]": 6, "alone": 7, "guide": 100}


def test_without_any_budget_each_group_and_each_table_gets_its_shortest_test():
    assert choose(DURATIONS, in_ci=[], groups=[["guide"]], budget_s=0) == {"guide", "table[fast]", "other[a]"}


def test_a_table_that_ci_or_a_group_covers_gets_no_further_row():
    groups = [["table[fast]", "table[slow]"], ["table[slow]"]]
    assert choose(DURATIONS, in_ci=["other[c]"], groups=groups, budget_s=0) == {"table[slow]"}


@pytest.mark.parametrize(("budget_s", "added"), [(30, set()), (31, {"other[b]"}), (87, {"other[b]", "alone"})])
def test_the_rest_of_the_budget_goes_to_the_shortest_tests(budget_s, added):
    assert choose(DURATIONS, in_ci=[], groups=[], budget_s=budget_s) == {"table[fast]", "other[a]"} | added


def test_a_new_row_counts_as_the_mean_of_its_table():
    expected = {"table[new]": 35, "table[fast]": 20, "new": UNMEASURED_S}
    assert estimate_durations(expected, DURATIONS) == expected


TESTS = """
from pathlib import Path
import pytest

def run(name):
    with open("ran", "a") as log:
        print(name, file=log)
    if Path(f"{name}.interrupt").exists():
        raise KeyboardInterrupt
    assert not Path(f"{name}.fail").exists()

def test_ci():
    run("ci")

@pytest.mark.long
@pytest.mark.parametrize("row", ["slow", "fast"])
def test_table(row):
    run(row)

@pytest.mark.long
def test_guide():
    run("guide")
"""
TIERS = """
[gate]
[release]
"test_inner.py::test_guide" = ""
[shards]
everything = [""]
"""
HOURS = {"test_table[slow]": 9, "test_table[fast]": 8, "test_guide": 7}


class Project:
    def __init__(self, folder, source):
        self.root = folder / "project"
        self._cache = folder / "cache"
        (self.root / "tests/golden/0.1.0").mkdir(parents=True)
        files = {
            "pytest.ini": f"[pytest]\npythonpath = {source}\nmarkers =\n long\n extended\n",
            ".gitignore": "ran\n*.fail\n*.interrupt\n__pycache__\n",
            "tests/test_inner.py": TESTS,
            "tests/tiers.toml": TIERS,
            "tests/claims.toml": "",
            "tests/durations.json": json.dumps({f"tests/test_inner.py::{test}": HOURS[test] * 3600 for test in HOURS}),
        }
        for name, text in files.items():
            (self.root / name).write_text(text)
        self.git("init", "-q")
        self.commit()

    def git(self, *words):
        author = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", *author, *words], cwd=self.root, check=True)

    def commit(self):
        self.git("add", ".")
        self.git("commit", "-qm", "A change")

    def check(self, *options):
        """Return the exit code, the tests that ran, and the output."""
        (self.root / "ran").write_text("")
        plugins = ["--disable-plugin-autoload", "-p", "xdist", "-p", "tests.support.plugins.tiers"]
        command = [sys.executable, "-m", "pytest", *plugins, "--release", *options, "tests/test_inner.py"]
        variables = os.environ | {"TEST_BUILD_CACHE": str(self._cache)}
        done = subprocess.run(command, cwd=self.root, env=variables, capture_output=True, text=True, check=False)
        return done.returncode, (self.root / "ran").read_text().split(), done.stdout + done.stderr


@pytest.fixture
def project(tmp_path, pytestconfig):
    return Project(tmp_path, pytestconfig.rootpath)


def test_a_check_continues_after_an_interruption_and_a_failure(project):
    (project.root / "fast.interrupt").touch()
    assert project.check()[:2] == (pytest.ExitCode.INTERRUPTED, ["ci", "fast"])

    (project.root / "fast.interrupt").rename(project.root / "fast.fail")
    assert project.check("-n", "1")[:2] == (pytest.ExitCode.TESTS_FAILED, ["fast", "guide"])

    (project.root / "fast.fail").unlink()
    assert project.check()[:2] == (0, ["fast"])

    status, ran, output = project.check()
    assert (status, ran) == (0, [])
    assert "   1 in the shard everything" in output
    assert "has passed 3 tests" in output


def test_what_passed_counts_for_one_commit_only(project):
    assert project.check("--store-durations")[:2] == (0, ["ci", "fast", "guide"])
    stored = json.loads((project.root / "tests/durations.json").read_text())
    assert [test.partition("::")[2] for test in stored if stored[test] > 3600] == ["test_table[slow]"]

    (project.root / "new.py").touch()
    status, ran, output = project.check()
    assert (status, ran) == (pytest.ExitCode.USAGE_ERROR, [])
    assert "new.py" in output
    assert "durations.json" not in output

    project.commit()
    assert project.check()[:2] == (0, ["ci", "fast", "guide"])
