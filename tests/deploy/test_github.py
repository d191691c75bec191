"""The hosted workflow and the bug report form name commands that exist."""

import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import click
from ruamel.yaml import YAML

from zrun.cli.main import cli

ROOT = Path(__file__).resolve().parents[2]


def test_the_workflow_runs_the_readmes_full_tests_and_a_story_of_each_framework_without_a_cuda_build():
    job = YAML(typ="safe").load(ROOT / ".github/workflows/tests.yml")["jobs"]["tests"]
    command, frameworks = [step["run"] for step in job["steps"] if "run" in step]
    assert f"`{command}`" in (ROOT / "README.md").read_text()
    (extras,) = re.findall(r"--extras (\S+)", frameworks)
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert set(extras.split(",")) <= declared.keys()
    stories = re.findall(r"'tests/(.*?)'", frameworks)
    assert [re.findall(r"\[(\w+)-", story) for story in stories] == [["trainer"], ["lightning"]]
    collect = [sys.executable, "-m", "pytest", "--collect-only", "-q", *(f"tests/{story}" for story in stories)]
    assert "2 tests collected" in subprocess.check_output(collect, cwd=ROOT, text=True)
    (variable,) = job["env"]
    assert f'"{variable}"' in (ROOT / "deploy/install.py").read_text()


def test_the_weekly_workflow_has_a_job_for_each_shard_and_for_programs_and_kubernetes(tmp_path, monkeypatch):
    jobs = YAML(typ="safe").load(ROOT / ".github/workflows/weekly.yml")["jobs"]
    monkeypatch.chdir(ROOT)
    monkeypatch.setenv("GITHUB_OUTPUT", str(tmp_path / "output"))
    exec(jobs["parts"]["steps"][-1]["run"], {})

    output, _, options = (tmp_path / "output").read_text().partition("=")
    shards = tomllib.loads((ROOT / "tests/tiers.toml").read_text())["shards"]
    assert json.loads(options) == [*(f"--all --shard {name}" for name in shards), "--programs", "--kubernetes"]
    assert f"needs.parts.outputs.{output}" in jobs["part"]["strategy"]["matrix"]["options"]


def test_the_weekly_job_with_the_newest_releases_names_tests_that_exist():
    job = YAML(typ="safe").load(ROOT / ".github/workflows/weekly.yml")["jobs"]["newest-releases"]
    script = (ROOT / job["steps"][-1]["run"]).read_text()
    tests = re.findall(r"(tests/\S+\.py)(?:::(\w+))?", script)
    assert tests
    assert [name for file, name in tests if f"def {name}" not in (ROOT / file).read_text()] == []


def test_the_form_asks_for_commands_that_zrun_accepts():
    asked = re.findall(r"`zrun (\w+)([^`]*)`", (ROOT / ".github/ISSUE_TEMPLATE/bug.yml").read_text())
    assert {("bundle", " JOB"), ("doctor", " --gpu")} <= set(asked)
    for name, arguments in asked:
        cli.get_command(click.Context(cli), name).make_context(name, arguments.split())
