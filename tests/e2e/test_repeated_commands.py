"""What a command behind zrun keeps when it is restarted or given again: its descriptors, its settings and its folder."""

import re
import subprocess

import pytest
from tests.e2e.conftest import ZRUN
from tests.support.e2e.takeover import folder  # noqa: F401 - a fixture

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]

READS = """
import os, sys
seen = [open(sys.argv[1]).read().strip(), os.read(3, 100).decode().strip(), open(sys.argv[2]).readline().strip()]
os.write(7, f"{os.environ['ZRUN_ATTEMPT']} {seen}\\n".encode())
if os.environ["ZRUN_ATTEMPT"] == "1":
    os.kill(os.getpid(), 9)
"""
TRAINER = """
import os, signal, sys, time
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


class Interrupt(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        print("begins after", state.global_step, "with", os.environ.get("PRECISION"))

    def on_step_end(self, args, state, control, **_):
        if os.path.exists("preempt") and state.global_step >= 12:
            if state.global_step == 12:
                os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(0.3)


torch.manual_seed(0)
folder = open(".folder").read()
arguments = TrainingArguments(folder, max_steps=60, save_strategy="no", use_cpu=True, report_to=[], disable_tqdm=True)
Trainer(Model(8, 1), arguments, train_dataset=[{"x": x} for x in torch.randn(99, 8)], callbacks=[Interrupt()]).train()
"""


@pytest.mark.parametrize("launcher", ["torchrun", "auto"])
def test_a_restart_reads_the_inherited_files_again_and_is_warned_of_a_pipe(folder, launcher):  # noqa: F811
    folder.write("reads.py", READS)
    folder.write("list", "first\n")
    command = f'"$@" --set launcher={launcher} python reads.py <(echo config) <(yes row) 3< list 7> result'
    done = subprocess.run(
        ["bash", "-c", command, "-", *ZRUN],
        cwd=folder.folder,
        env=folder.env,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert (folder.folder / "result").read_text() == "1 ['config', 'first', 'row']\n2 ['config', 'first', 'row']\n"
    assert len(re.findall(r"/dev/fd/\d+ is a pipe", done.stderr)) == 1


@pytest.mark.extended
def test_another_output_folder_starts_a_new_run(folder):  # noqa: F811
    folder.write("fit.py", TRAINER)
    folder.write(".folder", "student-4")
    folder.write("preempt", "")
    folder.ends("python", "fit.py", status=105)
    first = folder.run_dir.name
    (folder.folder / "preempt").unlink()
    folder.write(".folder", "student-1")
    output = folder.ends("python", "fit.py")
    assert re.findall(r"begins after (\d+)", output) == ["0"]
    assert f"student-4, not {folder.folder}/student-1; starting over (--resume={first} " in output


@pytest.mark.extended
def test_a_launch_goes_back_through_the_command_that_zrun_resume_names(folder):  # noqa: F811
    folder.write("fit.py", TRAINER)
    folder.write(".folder", "out")
    folder.write("preempt", "")
    script = "config=$(mktemp); trap 'rm $config' EXIT; echo 1 > $config\nPRECISION=bf16 torchrun fit.py $config"
    folder.write("run.sh", script)
    folder.ends("--set", "checkpoint.every=5 steps", "--set", "checkpoint.keep.last=9", "bash", "run.sh", status=105)
    (folder.folder / "preempt").unlink()
    refusal = folder.ends("resume", "--step", "5", status=2)
    assert "which is gone or has changed" in refusal
    command = re.search(r"`zrun (--resume=\S+ --step 5 .*)`", refusal)[1]
    folder.write("again.sh", f'"$@" {command}')
    done = subprocess.run(
        ["bash", "again.sh", *ZRUN], cwd=folder.folder, env=folder.env, capture_output=True, check=True
    )
    assert b"begins after 5 with bf16" in done.stdout
    assert len(list(folder.folder.glob("runs/*"))) == 1
