"""Scripts whose resume zrun sees only in part are restarted, and repeat no epoch."""

import pytest
import torch
from tests.support.e2e.default_job import job, start

__all__ = ["job"]

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

OWN_OPTIMIZER = """
import argparse, os, signal
import torch, torch.distributed as dist
parser = argparse.ArgumentParser()
parser.add_argument("--load")
path = parser.parse_args().load
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
done = 0
if path:
    saved = torch.load(path)
    model.load_state_dict(saved["model"])
    done = saved["epoch"]
for epoch in range(done + 1, 6):
    for batch in range(4):
        model.zero_grad()
        model(torch.ones(8)).square().sum().backward()
        with torch.no_grad():
            for weight in model.parameters():
                weight -= 0.01 * weight.grad
        if (epoch, batch, dist.get_rank(), path) == (3, 2, 1, None):
            os.kill(os.getpid(), signal.SIGKILL)
    if dist.get_rank() == 0:
        with open("epochs.csv", "a") as file:
            print(epoch, file=file)
        if SAVES:
            torch.save({"model": model.state_dict(), "epoch": epoch}, "net.pth")
dist.destroy_process_group()
"""


@pytest.mark.parametrize(("saves", "status", "epochs"), [(True, 0, "12345"), (False, 100, "12")])
def test_a_loop_with_its_own_optimizer_and_a_csv_is_restarted_if_restart_args_have_a_save(job, saves, status, epochs):
    start(job, f"SAVES = {saves}\n{OWN_OPTIMIZER}", "--restart-args=--load {checkpoint}")
    assert job.finish() == status, job.output()
    assert (job.folder / "epochs.csv").read_text().split() == list(epochs)
    assert ("would append to epochs.csv again" in job.output()) != saves


DOWNLOADS = """
import os, subprocess
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader
accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
loader = DataLoader(torch.randn(64, 8), batch_size=8)
model, optimizer, loader = accelerator.prepare(model, torch.optim.Adagrad(model.parameters()), loader)
if accelerator.is_main_process and os.path.exists("bucket.pt"):
    subprocess.run(["cp", "bucket.pt", "download.pt"], check=True)
accelerator.wait_for_everyone()
done = 0
if os.path.exists("download.pt"):
    saved = torch.load("download.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    done = saved["epoch"]
for epoch in range(done + 1, 6):
    for batch in loader:
        accelerator.backward(model(batch).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    if accelerator.is_main_process:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}, "last.pt")
        subprocess.run(["cp", "last.pt", "away/" if (epoch, done) == (3, 0) else "bucket.pt"], check=True)
    accelerator.wait_for_everyone()
accelerator.end_training()
"""


@pytest.mark.extended
def test_a_restart_that_resumes_from_a_download_goes_on_after_a_failed_upload(job):
    start(job, DOWNLOADS)
    assert job.finish() == 0, job.output()
    assert "after a resume at an unknown step" in job.output()
    assert "started over" not in job.output()
    saved = torch.load(job.folder / "last.pt")
    assert (saved["epoch"], saved["optimizer"]["state"][0]["step"]) == (5, 20)
