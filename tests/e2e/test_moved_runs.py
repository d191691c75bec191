"""Real jobs continue after their project was copied or renamed, and report it if their run was left behind."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys

import pytest
from tests.e2e.conftest import ROOT, Job

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]

OWN_CHECKPOINTS = """
import hashlib, os, time
import torch

torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
done = 0
if os.path.exists("out/last.pt"):
    saved = torch.load("out/last.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    done = saved["step"]
os.makedirs("out", exist_ok=True)
for step in range(done + 1, 601):
    model(torch.randn(4, 8, generator=torch.Generator().manual_seed(step))).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    print("step", step, flush=True)
    if step % 20 == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "out/new.pt")
        os.replace("out/new.pt", "out/last.pt")
    if not os.path.exists("hurry"):
        time.sleep(0.1)
print("weights", hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest())
"""
SCRIPTS = {"trainer": (ROOT / "tests/kubernetes/trainer.py").read_text(), "own": OWN_CHECKPOINTS}
COMMAND = ("--set", "standby.enabled=false", "--nproc-per-node", "1", "train.py")


def printed(word, output):
    return re.findall(rf"^{word} (\w+)$", output, re.MULTILINE)


def files_in(folder):
    return {path: (path.stat().st_mtime_ns, path.stat().st_size) for path in folder.rglob("*")}


@pytest.mark.parametrize(("script", "carry"), [("trainer", "copy"), ("own", "rename")])
def test_a_run_continues_where_it_lies_now(tmp_path, request, script, carry):
    variables = os.environ | {"XDG_STATE_HOME": str(tmp_path / "state"), "OMP_NUM_THREADS": "1", "VOLUME": "."}
    old, new, reference = (Job(tmp_path / name, variables) for name in ("old", "new", "reference"))
    for job in (old, reference):
        job.folder.mkdir()
        (job.folder / "train.py").write_text(SCRIPTS[script])
    request.addfinalizer(old.end)
    request.addfinalizer(new.end)

    launch = old.in_background(*COMMAND)
    old.until("the first checkpoint", lambda: "25" in printed("step", old.output()))
    launch.send_signal(signal.SIGTERM)
    assert old.finish() == 105, old.story()
    old.until("the end of its processes", lambda: not old.processes())

    if carry == "copy":
        shutil.copytree(old.folder, new.folder, copy_function=shutil.copy)  # like `cp -r`, it keeps no times
    else:
        old.folder.rename(new.folder)
    before = files_in(old.folder)
    new.hurry()
    new.in_background(*(COMMAND if carry == "copy" else ("resume", f"runs/{new.run_dir.name}")))
    assert new.finish() == 0, new.story()

    assert files_in(old.folder) == before
    assert old.folder.exists() == (carry == "copy")
    assert new.verdict["attempts"][1]["first_step"] > 20
    assert "zrun: warning" not in new.output()
    assert f"last ran in {old.folder}, and continues" in new.output()
    assert str(old.folder) not in json.dumps([new.verdict["checkpoints"], new.verdict["script_checkpoint"]])

    reference.hurry()
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "train.py"]
    (weights,) = printed("weights", subprocess.check_output(torchrun, cwd=reference.folder, env=variables, text=True))
    assert weights in new.output()


def test_a_trainer_without_its_run_directory_reports_the_unused_state(tmp_path, request):
    variables = os.environ | {"XDG_STATE_HOME": str(tmp_path / "state"), "OMP_NUM_THREADS": "1", "VOLUME": "."}
    job = Job(tmp_path, variables)
    request.addfinalizer(job.end)
    (tmp_path / "train.py").write_text(SCRIPTS["trainer"])
    command = ("--set", f"checkpoint.dir={tmp_path}/checkpoints", *COMMAND)
    launch = job.in_background(*command)
    job.until("steps", lambda: "5" in printed("step", job.output()))
    launch.send_signal(signal.SIGTERM)
    assert job.finish() == 105, job.story()
    job.until("the end of its processes", lambda: not job.processes())

    shutil.rmtree(tmp_path / "runs")
    job.hurry()
    job.in_background(*command)
    assert job.finish() == 0, job.story()
    assert [risk["code"] for risk in job.verdict["resume_risks"]] == ["checkpoint-not-resumed"]
    assert "goes unused" in job.output()
