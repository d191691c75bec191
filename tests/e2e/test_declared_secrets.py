"""A declared secret reaches the ranks in every form of a job, and its value is in none of zrun's output and files."""

import hashlib
import json
import os
import subprocess
import sys
import tarfile

import pytest
from tests.e2e.conftest import ZRUN, Job

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]

FIRST, SECOND = "first$$Value's-1", "second$$Value's-2"
MARK = b"Value"
"""In both values, however they are quoted."""
TRAIN = """
import hashlib, json, os, sys, time
seen = [sys.argv[1:], os.environ["URL"], os.environ["WORD"]]
print(hashlib.sha256(json.dumps(seen).encode()).hexdigest(), file=open("seen", "a"), flush=True)
if os.environ["ZRUN_ATTEMPT"] == "1":
    os.kill(os.getpid(), 9)
while os.path.exists("hold"):
    time.sleep(0.02)
"""
DECLARED = ["--set", "secrets=[WORD]", "--set", "restart.policy=on-failure"]
LAUNCH = 'URL="https://$WORD@hub" torchrun --standalone --nproc-per-node 1 train.py "$1" "--with=$WORD"\n'


def command(form, value):
    arguments = [value, f"--with={value}"]
    variable = f"URL=https://{value}@hub"
    return {
        "shell script": [*DECLARED, "bash", "train.sh", value],
        "tool": [*DECLARED, "python", "tool.py", value],
        "torchrun form": [*DECLARED, "--nproc-per-node", "1", "--set", f"env.{variable}", "train.py", *arguments],
        "job file": ["launch", "job.yaml", *DECLARED, "-e", variable, "--", *arguments],
    }[form]


def digest(value):
    seen = [[value, f"--with={value}"], f"https://{value}@hub", value]
    return hashlib.sha256(json.dumps(seen).encode()).hexdigest()


class Project(Job):
    def type(self, words, value):
        with (self.folder / f"launch-{len(self.launches) + 1}.out").open("w") as out:
            streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out}
            variables = self.env | {"WORD": value}
            self.launches.append(subprocess.Popen([*ZRUN, *words], cwd=self.folder, env=variables, **streams))
        return self.launches[-1]

    def seen(self):
        return (self.folder / "seen").read_text().split() if (self.folder / "seen").exists() else []

    def files_with_a_value(self):
        found = []
        for path in self.folder.rglob("*"):
            try:
                found += [path] if path.is_file() and MARK in path.read_bytes() else []
            except FileNotFoundError:  # a running job has replaced it
                continue
        return found


@pytest.fixture
def project(tmp_path):
    (tmp_path / "tmp").mkdir()
    (tmp_path / "train.py").write_text(TRAIN)
    (tmp_path / "train.sh").write_text(LAUNCH)
    (tmp_path / "tool.py").write_text(
        "import os, subprocess, sys\nos.environ['URL'] = f'https://{sys.argv[1]}@hub'\n"
        "sys.exit(subprocess.call(['torchrun', '--standalone', 'train.py', sys.argv[1], '--with=' + sys.argv[1]]))"
    )
    (tmp_path / "job.yaml").write_text("name: train\nrun: train.py\nnproc_per_node: 1\n")
    env = {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")}
    own = {"TMPDIR": str(tmp_path / "tmp"), "PATH": f"{os.path.dirname(sys.executable)}:{env['PATH']}"}  # noqa: PTH120
    project = Project(tmp_path, env | own)
    yield project
    print(*map(project.output, range(1, len(project.launches) + 1)), sep="\n-----\n")
    project.end()


@pytest.mark.parametrize("form", ["shell script", "tool", "torchrun form", "job file"])
def test_the_ranks_get_the_value_after_a_restart_and_a_new_one_after_a_resume(project, form):
    (project.folder / "hold").touch()
    running = project.type(command(form, FIRST), FIRST)
    project.until("the second attempt", lambda: len(project.seen()) == 2, 120)
    assert project.files_with_a_value() == []
    for words in (["ls", "--json"], ["status", "--json"], ["describe"], ["bundle", "-o", "bundle.tgz"]):
        assert project.type(words, "").wait() == 0
    running.terminate()
    assert running.wait() == 105

    (project.folder / "hold").unlink()
    assert project.type(command(form, SECOND), SECOND).wait() == 0
    assert project.seen() == [digest(FIRST), digest(FIRST), digest(SECOND)]  # a new run would have been killed again
    with tarfile.open(project.folder / "bundle.tgz") as bundle:
        assert not any(MARK in bundle.extractfile(member).read() for member in bundle if member.isfile())
    assert project.files_with_a_value() == []


@pytest.mark.parametrize("form", ["shell script", "tool", "torchrun form", "job file"])
def test_a_dry_run_shows_a_reference(project, form):
    words = command(form, FIRST)
    first = 1 if form == "job file" else 0
    assert project.type([*words[:first], "--dry-run", *words[first:]], FIRST).wait() == 0
    assert "(secret:WORD)" in project.output()
    assert project.files_with_a_value() == []


def test_a_script_may_unset_the_secret_that_it_passes_on(project):
    launch = 'torchrun --standalone train.py "$1"'
    (project.folder / "train.sh").write_text(f"unset WORD\n{launch}\n")
    (project.folder / "train.py").write_text("import os, sys; print(len(sys.argv[1]), 'WORD' in os.environ)")
    assert project.type(command("shell script", FIRST), FIRST).wait() == 0
    assert f"{len(FIRST)} False" in project.output()
    assert project.files_with_a_value() == []


@pytest.mark.parametrize(
    "launch",
    [
        'torchrun --standalone "$PWD/job.yaml" "$WORD" 2>&1 | grep "^zrun:"',
        'SLURM_STEP_ID=7 torchrun --standalone --no-python true "$WORD"',
        'false && torchrun x; LOCAL_RANK=0 WORLD_SIZE=1 python -c "import time; time.sleep(3)" "--with=$WORD"',
    ],
)
def test_a_warning_about_an_escape_hides_the_value(project, launch):
    (project.folder / "train.sh").write_text(launch)
    assert project.type(command("shell script", FIRST), FIRST).wait() == 0
    assert "not watched" in project.output()
    assert project.files_with_a_value() == []
