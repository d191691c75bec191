"""A shell script's `python` line is a job if it imports Trainer or `Session`, and a training only from its first step."""

import json
import subprocess

import pytest
from tests.support.e2e import takeover

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]
folder = takeover.folder

UNUSED_IMPORT = "import os, sys\nif not sys.argv:\n    from zrun.worker import Session\n"
"""Makes a job of a line, without the time for importing torch."""
MODEL = """
import os, sys, time, torch
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters())
loader = torch.utils.data.DataLoader(torch.randn(400, 4), batch_size=2, num_workers=1, multiprocessing_context="fork")

def update(batch):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
"""
PLAIN = f"""{MODEL}
for batch in loader:
    update(batch)
print("trained", file=sys.stderr)
"""
SESSION = f"""{MODEL}
from zrun.worker import Session
run = Session(model=model, optimizer=optimizer, data=loader)
for epoch in run.epochs(1):
    for batch in run.batches():
        update(batch)
        if run.step in (1, 30):
            print(f"step-{{run.step}}", file=open("stages", "a"), flush=True)
        if run.step == 20 and os.environ["ZRUN_ATTEMPT"] == "1" and "kill" in sys.argv:
            os.kill(os.getpid(), 9)
        if run.step >= 30 and os.path.exists("hold"):
            time.sleep(0.3)
torch.save(model.state_dict(), "model.pt")
"""
SAVES = ("--set", "checkpoint.every=5 steps")


def run_names(folder):
    return sorted(json.loads(file.read_text())["name"] for file in folder.folder.glob("runs/*/spec.json"))


def preempt_at(folder, stage, *words):
    command = folder.type(*words)
    folder.reaches(stage)
    command.terminate()
    assert folder.finish() == 105


def test_a_training_line_resumes_and_the_lines_around_it_run_again(folder):
    folder.write("fit.py", SESSION)
    folder.write("stage.py", UNUSED_IMPORT + takeover.STAGE)
    folder.write("run.sh", "set -e\npython stage.py prepare\npython fit.py kill | tee log\npython stage.py score\n")
    folder.write("hold", "")
    folder.write("hold-score", "")
    words = (*SAVES, "bash", "run.sh")
    preempt_at(folder, "step-30", *words)
    assert folder.take_stages() == ["prepare", "step-1", "step-30"]

    (folder.folder / "hold").unlink()
    preempt_at(folder, "score", *words)
    assert folder.take_stages() == ["prepare", "score"]

    # The first line saves a file each time, which is no reason to train again.
    (folder.folder / "hold-score").unlink()
    assert folder.ends(*words).count("passing over this launch") == 1
    assert folder.take_stages() == ["prepare", "score"]
    assert "zrun: warning" not in folder.output()
    assert run_names(folder) == ["run-fit"]


def test_a_line_without_a_step_runs_once_and_keeps_its_status(folder):
    folder.write("check.py", f"{UNUSED_IMPORT}print('checking', flush=True)\nexec(sys.argv[1])")
    endings = ["pass", "1 / 0", "sys.exit(105)", "os.kill(os.getpid(), 9)", "try: 1 / 0\nexcept: sys.exit(100)"]
    lines = [f"python check.py '{ending}' >> stages; echo $? >> stages" for ending in endings]
    folder.write("run.sh", "\n".join([*lines, "exit 4"]))
    assert subprocess.run(["bash", "run.sh"], cwd=folder.folder, env=folder.env, check=False).returncode == 4
    bare = folder.take_stages()
    for options in ([], ["--resume"]):
        assert folder.ends(*options, "bash", "run.sh", status=4).count("as a job") == len(endings)
        assert folder.take_stages() == bare


def test_a_later_line_still_becomes_a_rank_and_is_restarted(folder):
    folder.write("stage.py", UNUSED_IMPORT + takeover.STAGE)
    group = "torch.distributed.init_process_group('gloo', store=torch.distributed.HashStore(), rank=0, world_size=1)"
    crash = "if os.environ['ZRUN_ATTEMPT'] == '1':\n    1 / 0"
    folder.write("loop.py", f"import torch\n{group}\n{PLAIN}\n{crash}")
    folder.write("run.sh", "set -e\npython stage.py prepare\npython loop.py\necho done >> stages")
    assert "does not watch" not in folder.ends("bash", "run.sh")
    assert folder.stages == ["prepare", "prepare", "done"]


def test_a_plain_loop_gets_one_warning_unless_it_has_a_zrun_of_its_own(folder):
    folder.write("loop.py", PLAIN)
    folder.write("watched.py", PLAIN)
    folder.write("run.sh", "set -e\npython loop.py 1\npython loop.py 2\nzrun python watched.py\n")
    output = folder.ends("bash", "run.sh")
    assert output.count("is training, but") == 1
    assert output.index("loop.py is training, but zrun does not watch") < output.index("trained\n")
    assert "at step 200" in output


def test_the_check_for_a_plain_loop_is_not_compiled_with_its_step(folder):
    folder.write(
        "loop.py",
        "import torch\n"
        "optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])\n"
        "torch.compile(lambda: optimizer.step(), backend='eager')()\n"
        "codes = filter(None, (code() for code in torch._dynamo.convert_frame.input_codes.seen))\n"
        "print(*(code.co_filename for code in codes), file=open('compiled', 'w'), flush=True)",
    )
    folder.write("run.sh", "python loop.py")
    assert "is training, but" in folder.ends("bash", "run.sh")
    compiled = (folder.folder / "compiled").read_text()
    assert "optim/sgd.py" in compiled
    assert "hooks/optimizer_steps.py" not in compiled


def test_a_plain_loop_below_a_refused_form_of_uv_is_told_the_reason(folder):
    folder.write("loop.py", PLAIN)
    folder.write("uv", '#!/bin/sh\nshift 3\nexec python "$@"\n')
    (folder.folder / "uv").chmod(0o755)
    output = folder.ends("./uv", "run", "--with", "six", "loop.py")
    assert "restart it; uv deletes the environment of --with before the ranks start; add the packages" in output
    assert "move `zrun`" not in output


@pytest.mark.parametrize("start", ["", "trap '' INT;"], ids=["plain", "ignoring-ctrl-c"])
def test_only_a_line_that_the_shell_awaits_is_a_job(folder, start):
    folder.write("uses.py", f"{UNUSED_IMPORT}print(sys.argv[1], os.environ['ZRUN_NAME'])")
    folder.write("driver.py", "import os\nos.system('python uses.py child')")
    lines = [
        "SLURM_NTASKS=1 python uses.py batch | cat",
        'echo "$(python uses.py captured 2>&1)"',
        "python uses.py logged 2>&1 | tail -1",
        "SLURM_STEP_NUM_TASKS=2 python uses.py task",
        "SLURM_STEP_NUM_TASKS=2 SLURM_STEP_ID=0 python uses.py below-srun",
        "python driver.py",
        "python uses.py background & tail --pid $! -f /dev/null",
    ]
    folder.write("run.sh", "{\n" + "\n".join(lines) + "\n} > names")
    line = ["bash", "-c", f"{start} zrun bash run.sh"]
    subprocess.run(line, cwd=folder.folder, env=folder.env, stdin=subprocess.DEVNULL, check=True)
    names = dict(line.split() for line in (folder.folder / "names").read_text().splitlines())
    assert names == {
        "batch": "run-uses",
        "logged": "run-uses",
        "captured": "run",
        "task": "run-uses",
        "below-srun": "run",
        "child": "run",
        "background": "run",
    }


def test_a_session_that_has_saved_in_the_commands_run_continues_there(folder):
    folder.write("fit.py", SESSION)
    # The first time, the line is no job, as under zrun 0.7.0.
    folder.write("run.sh", "[ -e hold ] && export NODE_RANK=0\npython fit.py\n")
    folder.write("hold", "")
    preempt_at(folder, "step-30", *SAVES, "bash", "run.sh")
    (folder.folder / "hold").unlink()
    folder.ends(*SAVES, "bash", "run.sh")
    assert folder.stages.count("step-1") == 1
