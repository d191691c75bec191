"""The ranks get what the setup commands leave in a real bash."""

import os
import subprocess
import sys
import venv

import pytest

from zrun.agent.launch.setup import SetupMarkers
from zrun.agent.launch.setup_environment import SetupEnvironment, build_script, take_changes
from zrun.spec.job import JobSpec
from zrun.spec.load import load_job

GIVEN = {"PATH": "/usr/bin:/bin", "OLD": "1", "KEY": "hunter22"}
SECRETS = {"KEY": "hunter22"}


def run(folder, spec, code=0):
    (scratch := folder / "scratch").mkdir(exist_ok=True)
    done = subprocess.run(
        ["bash", "-c", build_script(spec, scratch)],
        cwd=spec.workdir,
        env=GIVEN,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == code, done.stderr
    changes = take_changes(scratch, spec, SECRETS)
    assert not list(scratch.iterdir())
    return changes, done.stderr


def job(folder, setup, **fields):
    return JobSpec(name="toy", run=["t.py"], workdir=str(folder), setup=setup, **fields)


@pytest.mark.parametrize(
    "ending", ["", "\nexit 0", "\ntrap 'echo bye' EXIT", "\nset -eux # no newline", "\nPATH=$PATH; IFS=:; cd /"]
)
def test_the_variables_are_those_that_a_program_at_the_end_of_the_script_gets(tmp_path, ending):
    text = "export A='x \"y\"\nz=$(rm)' B=$'\\xff' URL=https://$KEY@host; LOCAL=1; unset OLD"
    spec = job(tmp_path, text + ending, env={"A": "written", "OLD": "1", "OTHER": "2"})
    changes, log = run(tmp_path, spec)
    printed = subprocess.check_output(["bash", "-c", f"{text}\nenv -0"], env=GIVEN)
    reference = dict(pair.split("=", 1) for pair in os.fsdecode(printed).split("\0") if pair)
    assert changes.apply(spec, SECRETS).env == {name: reference[name] for name in ("A", "B", "URL")} | {"OTHER": "2"}
    assert (changes.without_removed(GIVEN).keys(), changes.python) == ({"PATH", "KEY"}, None)
    assert "hunter22" not in repr(changes) + log


def test_a_failure_keeps_its_code_and_line_and_a_replaced_shell_is_noticed(tmp_path):
    assert "line 2: nonsense" in run(tmp_path, job(tmp_path, "true\nnonsense"), code=127)[1]
    assert run(tmp_path, job(tmp_path, "export A=1; exec true"))[0] is None
    assert run(tmp_path, job(tmp_path, "export RANK=3 ZRUN_JOB=x MASTER_PORT=1"))[0] == SetupEnvironment()


def test_only_an_activated_environment_changes_the_interpreter(tmp_path):
    venv.create(tmp_path / "env")
    python = str(tmp_path / "env/bin/python")
    for text, written, expected in [
        ("source env/bin/activate", None, python),
        ("source env/bin/activate", "python3", python + "3"),
        ("source env/bin/activate", sys.executable, sys.executable),
        ("export PATH=$PWD/env/bin:$PATH", None, None),
    ]:
        spec = job(tmp_path, text, python=written)
        assert run(tmp_path, spec)[0].apply(spec, {}).python == expected


def test_a_later_agent_finds_the_environment_unless_the_commands_have_changed(tmp_path):
    spec = job(tmp_path, "export A=$KEY B=$'\\xff'")
    first = SetupMarkers(tmp_path)
    first.remember(spec.setup, run(tmp_path, spec)[0])
    first.setup_succeeded(spec.setup)
    later = SetupMarkers(tmp_path)
    assert not later.setup_wanted(spec)
    assert later.environment_of(spec).apply(spec, {"KEY": "rotated"}).env == {"A": "rotated", "B": "\udcff"}
    assert later.setup_wanted(changed := job(tmp_path, "true"))
    assert later.environment_of(changed) == SetupEnvironment()


def test_a_wrapper_runs_after_the_setup_commands_in_the_directory_of_cd(tmp_path):
    venv.create(tmp_path / "my src" / ".venv")
    (uv := tmp_path / "uv").write_text('#!/bin/sh\n. .venv/bin/activate; export EXTRA="$3"; shift 3; exec "$@"\n')
    uv.chmod(0o755)
    (tmp_path / "job.yaml").write_text(
        "name: toy\nsetup: export PATH=$PWD:$PATH\nrun: cd 'my src' && uv run --extra 'a b' torchrun --nproc-per-node 2 t.py -x\n"
    )
    spec = load_job(tmp_path / "job.yaml")
    assert (spec.run, spec.nproc_per_node, spec.workdir) == (["t.py", "-x"], 2, str(tmp_path / "my src"))
    ranks = run(tmp_path, spec)[0].apply(spec, {})
    assert (ranks.python, ranks.env["EXTRA"]) == (str(tmp_path / "my src/.venv/bin/python"), "a b")
    uv.write_text("#!/bin/sh\nexit 3\n")
    run(tmp_path, spec, code=3)
