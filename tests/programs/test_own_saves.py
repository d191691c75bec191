"""torchtitan and Megatron-LM on two null GPUs, with `zrun` in place of `torchrun`. The truth is torchrun's losses."""

import json
import os
import shutil
import signal
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from tests.e2e.conftest import Job
from tests.null_gpu import build
from tests.stories.checker import COMPLAINT

pytestmark = [pytest.mark.system("g++", "make"), pytest.mark.timeout(1800)]

BIN, SCRIPTS = Path(sys.executable).parent, Path(__file__).with_name("scripts")
MEGATRON = ("https://github.com/NVIDIA/Megatron-LM", "5be9626709af2722333bf54797c954c09edeada3")  # core_v0.19.0
COMMANDS = {
    "torchtitan": ["-m", "torchtitan.train", "--module", "titan_recipe", "--config", "tiny"],
    "megatron": [str(SCRIPTS / "megatron_gpt.py")],
}
LAYOUTS = ("data", "tensor", "pipeline", "asynchronous")
PROGRAMS = [
    pytest.param((name, layout), marks=pytest.mark.older_python)  # Python 3.14's argparse refuses Megatron's options
    for name in COMMANDS
    for layout in LAYOUTS
]
STEPS, INTERVAL, WITHIN_S = 16, 10, 600


@dataclass
class Program:
    name: str
    env: dict[str, str]
    folders: pytest.TempPathFactory
    undisturbed: Path | None = None

    def checkpoint(self, step):
        return Path("saves", f"step-{step}" if self.name == "torchtitan" else f"iter_{step:07d}")

    def torchrun(self, source=None, step=0):
        """Return the folder of a run that begins with a copy of one checkpoint of `source`."""
        folder = self.folders.mktemp("torchrun")
        if step:
            shutil.copytree(source / self.checkpoint(step), folder / self.checkpoint(step))
            (folder / "saves/latest_checkpointed_iteration.txt").write_text(str(step))
        command = [BIN / "torchrun", "--standalone", "--nproc-per-node", "2", *COMMANDS[self.name]]
        done = subprocess.run(command, cwd=folder, env=self.env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr[-8000:]
        return folder

    def reference(self):
        self.undisturbed = self.undisturbed or self.torchrun()
        return self.undisturbed

    def launch(self, job, *options):
        command = [BIN / "zrun", *options, "--nproc-per-node", "2", *COMMANDS[self.name]]
        with (job.folder / f"launch-{len(job.launches) + 1}.out").open("w") as out:
            streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out}
            job.launches.append(subprocess.Popen(command, cwd=job.folder, env=job.env, **streams))
        return job.launches[-1]


@pytest.fixture(scope="module", params=PROGRAMS, ids="-".join)
def program(request, program_packages, program_source, tmp_path_factory):
    name, layout = request.param
    env = {key: value for key, value in os.environ.items() if not key.startswith("ZRUN_")} | build.variables()
    paths = [SCRIPTS, build.HERE, program_packages(name), *([program_source(*MEGATRON)] if name == "megatron" else [])]
    env |= {
        "PYTHONPATH": os.pathsep.join([*map(str, paths), env["PYTHONPATH"]]),
        "PATH": f"{BIN}{os.pathsep}{env['PATH']}",
        "LAYOUT": layout,
        "NULL_GPU_DIR": str(tmp_path_factory.mktemp("gpu")),
        "XDG_STATE_HOME": str(tmp_path_factory.mktemp("state")),
        "TORCHDYNAMO_DISABLE": "1",  # the null GPU runs no generated kernels
        "CUDA_DEVICE_MAX_CONNECTIONS": "1",  # Megatron demands it
        "MAKEFLAGS": "LIBEXT=.so",  # in the place of python3-config
    }
    return Program(name, env, tmp_path_factory)


@pytest.fixture
def job(program, tmp_path):
    job = Job(tmp_path, program.env)
    yield job
    job.end()


def losses(folder, attempt=1):
    record = folder / f"losses-{attempt}.jsonl"
    return dict(map(json.loads, record.read_text().split("\n")[:-1])) if record.exists() else {}


def check_resumed(program, job, step, source=None):
    """The first attempt equals an undisturbed run, and the second one a resume by hand from the same checkpoint.

    `source` has a copy of that checkpoint, if the job no longer does.
    """
    assert (job.verdict["state"], job.verdict["attempt"]) == ("SUCCEEDED", 2)
    assert losses(job.folder).items() <= losses(program.reference()).items()
    assert list(losses(job.folder, 2)) == list(range(step + 1, STEPS + 1))
    assert losses(job.folder, 2) == losses(program.torchrun(source or job.folder, step))
    resumed = job.verdict["attempts"][1]
    assert (resumed["resumed_step"], resumed["last_step"]) == (step, STEPS)
    assert resumed["resume_verified"] is not False
    check_no_complaint(job)


def check_no_complaint(job):
    console = "\n".join(job.output(number + 1) for number in range(len(job.launches)))
    assert [line for line in console.splitlines() if COMPLAINT.search(line)] == []
    assert job.verdict["resume_risks"] == []


def test_an_undisturbed_run_equals_torchruns(program, job):
    assert program.launch(job).wait(WITHIN_S) == 0, job.output(1)[-8000:]
    reference = program.reference()
    assert losses(job.folder) == losses(reference)
    assert len(set(losses(reference).values())) == STEPS
    ours, theirs = ({one.relative_to(top) for one in top.glob("saves/**/*")} for top in (job.folder, reference))
    assert ours == theirs
    assert (job.verdict["step"], job.verdict["incidents"]) == (STEPS, [])
    check_no_complaint(job)


def test_a_requested_save_and_a_preemption_lose_no_step(program, job):
    (job.folder / "fault").write_text("pause 2")
    command = program.launch(job)

    def shows_a_loss():
        assert command.poll() is None, job.output(1)[-8000:]
        return (
            losses(job.folder) and (status := job.status()).get("state") == "RUNNING" and status["metrics"] and status
        )

    status = job.until("a loss in the status", shows_a_loss, WITHIN_S)
    assert (status["total_steps"], status["metrics"]["loss"] in losses(job.folder).values()) == (STEPS, True)
    assert job.zrun("save").returncode == 0
    requested = job.status()["script_checkpoint"]["step"]
    assert (job.folder / program.checkpoint(requested) / ".metadata").exists()
    command.send_signal(signal.SIGTERM)
    assert command.wait(WITHIN_S) == 105
    stopped = max(losses(job.folder))
    assert f"all ranks stopped after step {stopped} and saved it" in job.verdict["reason"]
    (job.folder / "fault").unlink()
    at_stop = program.folders.mktemp("stop")
    shutil.copytree(job.folder / "saves", at_stop / "saves")
    assert program.launch(job).wait(WITHIN_S) == 0, job.output(2)[-8000:]
    check_resumed(program, job, stopped, at_stop)
    assert stopped == INTERVAL or not (job.folder / program.checkpoint(stopped)).exists()
    assert (job.folder / program.checkpoint(requested) / ".metadata").exists()


def test_timed_saves_neither_pile_up_nor_count_towards_the_retention(program, job):
    rotating = replace(program, env=program.env | {"ROTATES": "1"})
    job.env = rotating.env
    assert rotating.launch(job, "--set=checkpoint.every=3 steps").wait(WITHIN_S) == 0, job.output(1)[-8000:]
    assert "asking the program for a timed save" in job.output(1)
    reference = rotating.torchrun()
    assert losses(job.folder) == losses(reference)
    ours, theirs = ({one.relative_to(top) for one in top.glob("saves/*")} for top in (job.folder, reference))
    assert program.checkpoint(4) not in theirs
    assert ours - {program.checkpoint(15)} == theirs  # it stays if the last save is still being written
    complaints = [line for line in job.output(1).splitlines() if COMPLAINT.search(line)]
    assert [line for line in complaints if "the disk hiccups" not in line] == []
    assert bool(complaints) == (program.name == "megatron")  # its script fails one forced save
    assert (job.verdict["attempt"], job.verdict["resume_risks"]) == (1, [])


@pytest.mark.parametrize(("kind", "fault"), [("kill", "crash"), ("hang", "hang")])
def test_a_fault_resumes_from_the_programs_newest_checkpoint(program, job, kind, fault):
    (job.folder / "fault").write_text(f"{kind} {INTERVAL + 4}")
    assert program.launch(job, "--set=watchdog.patience=8s").wait(WITHIN_S) == 0, job.output(1)[-8000:]
    assert [(one["rank"], one["class"]) for one in job.verdict["incidents"] if not one["suspicion"]] == [(1, fault)]
    resumed = min(losses(job.folder, 2)) - 1
    assert resumed == INTERVAL or (resumed, program.env["LAYOUT"]) == (0, "asynchronous")
    check_resumed(program, job, resumed)
