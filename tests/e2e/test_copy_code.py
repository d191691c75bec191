"""Real jobs that run in a copy of their code, while the user goes on editing."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from tests.clusters.slurm import free_ports
from tests.e2e.conftest import ZRUN

from zrun.core.errors import Exit

pytestmark = [pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]
WITHIN_S = 180
SCRIPT = """
import json, os, pathlib, signal, time
import model

control = pathlib.Path(os.environ["CONTROL"])
rank = os.environ.get("RANK", "0")
rate = json.loads(pathlib.Path("settings.json").read_text())["rate"]
data = pathlib.Path("data/set.bin").read_bytes() + pathlib.Path("../common/words.txt").read_bytes()
os.makedirs("result", exist_ok=True)
with open(f"result/starts-{rank}", "a") as file:
    print(model.VERSION, file=file)
pathlib.Path("out/last.txt").write_text(model.VERSION)
with open(control / f"starts-{rank}", "a") as file:
    print(json.dumps({"code": f"{model.VERSION} {rate}", "cwd": os.getcwd(), "pid": os.getpid()}), file=file)
while not (control / "finish").exists():
    time.sleep(0.05)
"""
SAVE = """
open("settings.json").close()  # a launch compares only what is read before the first step
weight = torch.nn.Parameter(torch.ones(1))
optimizer = torch.optim.Adam([weight])
for _ in range(3):
    weight.sum().backward()
    optimizer.step()
    torch.save({"model": {"weight": weight}, "optimizer": optimizer.state_dict()}, "last.pt")
"""
FORMS = {
    "ranks": "--copy-code --nproc-per-node 1 train.py",
    "command": "--copy-code python train.py",
    "launcher": "--copy-code torchrun --standalone --nproc-per-node 1 train.py",
    "shell": "--copy-code bash train.sh",
    "tool": "--copy-code python tool.py",
    "file": "launch job.yaml",
}


class Project:
    def __init__(self, folder: Path) -> None:
        self.root = folder / "work" / "project"
        self.control = folder / "control"
        self.control.mkdir()
        self.processes: list[subprocess.Popen[bytes]] = []
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.env = os.environ | {"CONTROL": str(self.control), "PATH": path}

        launch = "torchrun --standalone --nproc-per-node 1 train.py"
        files = {
            "train.py": SCRIPT,
            "train.sh": f"set -e\n{launch}\ncp result/starts-0 report.txt\n",
            "tool.py": f"import subprocess\nraise SystemExit(subprocess.call({launch.split()}))\n",
            "job.yaml": "name: train\nrun: train.py\nnproc_per_node: 1\ncopy_code: true\nrestart: on-failure\n",
            ".gitignore": "/data\n/out\n",
            "data/set.bin": "\0",
            "out/other.txt": "of another job",
            "../common/words.txt": "words",
        }
        self.root.mkdir(parents=True)
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)
        self.edit("old", 1)
        subprocess.run(["git", "init", "-q"], cwd=self.root, check=True)

    def edit(self, version: str, rate: int) -> None:
        (self.root / "model.py").write_text(f"VERSION = {version!r}\n")
        (self.root / "settings.json").write_text(json.dumps({"rate": rate}))

    def start(self, command: str) -> "subprocess.Popen[bytes]":
        with (self.control / f"console-{len(self.processes)}").open("w") as log:
            words = [*ZRUN, *shlex.split(command)]
            process = subprocess.Popen(
                words, cwd=self.root, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.processes.append(process)
        return process

    def end(self, process: "subprocess.Popen[bytes]", code: int = 0) -> str:
        process.wait(WITHIN_S)
        console = (self.control / f"console-{self.processes.index(process)}").read_text()
        assert process.returncode == code, console
        assert "Traceback" not in console
        return console

    def zrun(self, command: str, code: int = 0) -> str:
        return self.end(self.start(command), code)

    def starts(self, rank: int = 0) -> list[dict]:
        file = self.control / f"starts-{rank}"
        return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []

    def await_start(self, number: int, rank: int = 0) -> dict:
        deadline = time.monotonic() + WITHIN_S
        while len(self.starts(rank)) < number:
            assert time.monotonic() < deadline
            assert self.processes[-1].poll() is None
            time.sleep(0.05)
        return self.starts(rank)[number - 1]

    def preempt(self, command: str) -> dict:
        """Start the command, preempt it, and return what its script has seen."""
        number = len(self.starts()) + 1
        process = self.start(command)
        seen = self.await_start(number)
        process.terminate()
        self.end(process, Exit.PREEMPTED)
        return seen

    def finish(self) -> None:
        (self.control / "finish").touch()

    def runs(self) -> list[str]:
        return sorted(spec.parent.name for spec in self.root.glob("runs/*/spec.json"))

    def copies(self) -> list[Path]:
        return list(self.root.glob("runs/.zrun-code/*/tree/project"))


@pytest.fixture
def project(tmp_path):
    made = Project(tmp_path)
    yield made
    made.finish()
    for process in made.processes:
        process.terminate()
        process.wait(WITHIN_S)
    for log in sorted(made.control.glob("console-*")):
        print(f"{log.name}:\n{log.read_text()}")


@pytest.mark.parametrize("form", FORMS)
def test_a_restart_runs_the_copied_code_and_its_results_outlast_the_run(project, form):
    job = project.start(FORMS[form].replace("--copy-code", "--copy-code --max-restarts 2"))
    first = project.await_start(1)
    project.edit("newer", 2)
    (project.root / "train.py").unlink()
    (project.root / "train.sh").write_text("exit 3\n")
    os.kill(first["pid"], signal.SIGKILL)
    assert project.await_start(2)["code"] == "old 1"
    project.finish()
    console = project.end(job)

    (copy,) = project.copies()
    assert f"result/ in {copy}" in console
    assert "edited" not in console
    assert (project.root / "out/last.txt").read_text() == "old"
    assert not (project.root / "result").exists()

    (run,) = project.runs()
    assert "only copy" in project.zrun("clean --older-than 0s --yes")
    assert (project.root / "runs" / run / "logs").exists()
    assert "only copy" in project.zrun(f"rm --yes {run}")
    assert (copy / "result/starts-0").read_text() == "old\nold\n"

    shutil.rmtree(copy / "result")
    (copy / "report.txt").unlink(missing_ok=True)
    project.zrun(f"rm --yes {run}")
    assert (project.runs(), project.copies()) == ([], [])
    assert (project.root / "out/other.txt").exists()
    assert (project.root / "../common/words.txt").exists()


@pytest.mark.parametrize("form", ["ranks", "shell", "file"])
def test_a_resume_keeps_the_copy_unless_it_is_asked_to_copy_again(project, form):
    project.preempt(FORMS[form])
    project.edit("newer", 2)
    assert project.preempt("resume")["code"] == "old 1"
    assert project.preempt("resume --copy-code")["code"] == "newer 2"
    project.edit("the newest", 3)
    project.finish()
    project.zrun("resume")

    (copy,) = project.copies()
    assert (copy / "result/starts-0").read_text().split() == ["old", "old", "newer", "newer"]


@pytest.mark.parametrize("form", ["ranks", "command", "launcher", "shell", "tool"])
def test_a_repeated_command_compares_the_project(project, form):
    first = project.preempt(FORMS[form])
    (project.root / "notes.py").write_text("")
    assert project.preempt(FORMS[form])["cwd"] == first["cwd"]
    (run,) = project.runs()

    project.edit("newer", 2)
    other = project.preempt(FORMS[form])
    assert other["code"] == "newer 2"
    assert other["cwd"] != first["cwd"]
    assert len(project.runs()) == 2
    assert "'old'" in Path(first["cwd"], "model.py").read_text()

    asked = project.preempt(f"--resume={run} {FORMS[form]}")
    assert (asked["cwd"], asked["code"]) == (first["cwd"], "newer 2")


def test_a_repeated_job_file_asks_after_an_edit_of_the_project(project):
    (project.root / "train.py").write_text(f"import torch\n{SAVE}{SCRIPT}")
    first = project.preempt(FORMS["file"])
    project.edit("newer", 2)
    refusal = project.zrun(FORMS["file"], Exit.WRONG_USE)
    assert f"{project.root}/model.py, {project.root}/settings.json were edited" in refusal
    assert "'old'" in Path(first["cwd"], "model.py").read_text()
    asked = project.preempt(f"{FORMS['file']} --resume")
    assert (asked["cwd"], asked["code"]) == (first["cwd"], "newer 2")


def test_a_run_that_began_in_the_project_stays_there(project):
    project.preempt("--nproc-per-node 1 train.py")
    assert "cannot continue in a copy" in project.zrun("resume --copy-code", Exit.WRONG_USE)
    assert project.preempt("resume")["cwd"] == str(project.root)
    assert project.copies() == []


def test_a_deleted_copy_is_made_again_only_on_request(project):
    first = project.preempt(FORMS["ranks"])
    shutil.rmtree(project.root / "runs/.zrun-code")
    assert "resume --copy-code" in project.zrun("resume", Exit.WRONG_USE)
    assert project.preempt("resume --copy-code")["cwd"] == first["cwd"]


@pytest.mark.parametrize("form", ["ranks", "shell"])
def test_a_copy_moves_with_its_project(project, form):
    project.preempt(FORMS[form])
    project.root = project.root.rename(project.root.with_name("renamed"))
    seen = project.preempt(FORMS[form])
    assert [Path(seen["cwd"])] == project.copies()
    assert len(project.runs()) == 1


def test_a_file_that_is_read_from_the_project_still_stops_a_restart(project):
    (project.root / "train.py").write_text(SCRIPT.replace('"settings.json"', f'"{project.root}/settings.json"'))
    job = project.start(f"--max-restarts 2 {FORMS['ranks']}")
    first = project.await_start(1)
    project.edit("newer", 2)
    os.kill(first["pid"], signal.SIGKILL)
    assert f"{project.root}/settings.json was edited" in project.end(job, Exit.FAILED)
    assert len(project.starts()) == 1


@pytest.mark.parametrize("file", ["data/set.bin", "../common/words.txt"])
def test_data_behind_a_link_still_stops_a_restart(project, file):
    job = project.start(f"--max-restarts 2 {FORMS['ranks']} --words ../common")
    first = project.await_start(1)
    (project.root / file).write_text("other")
    os.kill(first["pid"], signal.SIGKILL)
    assert f"{Path(file).name} was edited" in project.end(job, Exit.FAILED)


def test_a_script_that_clears_its_output_folder_deletes_nothing_in_the_project(project):
    (project.root / "train.py").write_text(f"import os, shutil\nshutil.rmtree('out')\nos.mkdir('out')\n{SCRIPT}")
    project.finish()
    assert "out/, result/ in" in project.zrun(FORMS["ranks"])
    assert [file.name for file in (project.root / "out").iterdir()] == ["other.txt"]


def test_a_search_path_that_a_shell_script_sets_leads_to_the_copy(project):
    (project.root / "library").mkdir()
    (project.root / "model.py").rename(project.root / "library/model.py")
    script = project.root / "train.sh"
    script.write_text(f"export PYTHONPATH={project.root}/library\n{script.read_text()}")
    job = project.start(f"--max-restarts 2 {FORMS['shell']}")
    first = project.await_start(1)
    (project.root / "library/model.py").write_text("VERSION = 'newer'\n")
    os.kill(first["pid"], signal.SIGKILL)
    assert project.await_start(2)["code"] == "old 1"
    project.finish()
    project.end(job)


@pytest.mark.parametrize("launcher", ["", "torchrun"])
def test_two_nodes_work_in_one_copy(project, launcher):
    (port,) = free_ports(1)
    nodes = f"--nnodes 2 --nproc-per-node 1 --master-addr 127.0.0.1 --master-port {port}"
    jobs = [
        project.start(f"--copy-code --max-restarts 2 {launcher} {nodes} --node-rank {node} train.py") for node in (0, 1)
    ]
    first = project.await_start(1)
    other = project.await_start(1, rank=1)
    project.edit("newer", 2)
    os.kill(other["pid"], signal.SIGKILL)
    seen = [project.await_start(2, rank) for rank in (0, 1)]
    project.finish()
    for job in jobs:
        project.end(job)
    assert {(start["cwd"], start["code"]) for start in (other, *seen)} == {(first["cwd"], "old 1")}

    project.zrun("clean --older-than 0s --yes")  # the second node's command may have had a copy of its own
    assert project.copies() == [Path(first["cwd"])]
