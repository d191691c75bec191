"""Stories in which the user puts `zrun` in front of a command that calls the launcher. checker.py judges them too."""

import subprocess
import sys
from dataclasses import dataclass

import pytest
from tests.e2e.conftest import Job
from tests.stories.checker import check
from tests.stories.conftest import reference_of
from tests.stories.events import Hang, Kill, Preempt
from tests.stories.run import BIN, PACE_S, Run, prepare
from tests.stories.story import Story

SHELL_SCRIPT = """\
export PYTHONPATH=$PWD
echo begins >> stages
torchrun --nproc_per_node 2 --master_port $((20000 + RANDOM % 10000)) train.py
echo ends >> stages
"""
TOOL = f"""\
#!{sys.executable}
import os, subprocess, sys
assert "RANK" not in os.environ
print("begins", file=open("stages", "a"), flush=True)
place = [f"--node_rank={{os.environ['NODE_RANK']}}", "--master_addr=127.0.0.1", f"--master_port={{os.environ['PORT']}}"]
subprocess.run([sys.executable, "-m", "torch.distributed.run", "--nnodes=2", *place, "train.py"], check=True)
print("ends", file=open("stages", "a"), flush=True)
"""


class LaunchedJob(Job):
    def status(self):
        """That of the launch. A tool's own job exists beside it for as long as the tool runs."""
        launches = {record.parent for record in self.folder.glob("runs/*/launch-*.json")}
        return next(filter(None, map(self._fetch_status, launches)), {})


@dataclass
class CommandRun(Run):
    words: tuple[str, ...] = ()

    def launch(self, *nodes):
        self.tell(".pace", PACE_S)
        options = [f"--set={setting}" for setting in self.settings]
        for node in nodes or range(self.nodes):
            env = self.on(node).env | {"NODE_RANK": str(node), "PORT": str(self.port)}
            with (self.job.folder / f"launch-{len(self.job.launches) + 1}.out").open("w") as out:
                streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out}
                command = [BIN / "zrun", *options, *self.words]
                process = subprocess.Popen(command, cwd=self.job.folder, env=env, start_new_session=True, **streams)
            self.job.launches.append(process)
            self.commands[node] = process


@pytest.mark.e2e
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("words", "story"),
    [
        pytest.param("bash train.sh", Story("loop", (Kill(),)), id="shell-script"),
        pytest.param(
            "finetool train", Story("session", (Preempt(),), nodes=2), id="tool-on-two-nodes", marks=pytest.mark.long
        ),
        pytest.param(
            "bash train.sh",
            Story("trainer", (Kill(), Hang(), Preempt())),
            id="shell-script-trainer",
            marks=[pytest.mark.long, pytest.mark.extended],
        ),
    ],
)
def test_story(tmp_path, words, story):
    reference = reference_of(story.script, {})
    (tmp_path / "train.sh").write_text(SHELL_SCRIPT)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/finetool").write_text(TOOL)
    (tmp_path / "bin/finetool").chmod(0o755)
    env = prepare(tmp_path, story.script, story.nodes)
    job = LaunchedJob(tmp_path, env | {"PATH": f"{tmp_path / 'bin'}:{BIN}:{env['PATH']}"})
    settings = sorted({setting for event in story.events for setting in event.settings})
    run = CommandRun(job, story.nodes, settings, words=tuple(words.split()))
    try:
        run.launch()
        for event in story.events:
            event.happen(run)
        run.finish()
        check(story, run, reference)
        stages = (tmp_path / "stages").read_text().split()
        assert stages == ["begins"] * len(job.launches) + ["ends"] * story.nodes, "a fault must not repeat the command"
    except BaseException as error:
        said = [line for line in run.console.splitlines() if line.strip() and "trained step" not in line]
        error.add_note("\n".join([str(tmp_path), *said[-120:]]))
        raise
    finally:
        job.end()
