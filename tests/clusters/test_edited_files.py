"""A Session on two nodes of a real Slurm, whose project is edited between its allocations."""

import pytest
import torch

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
SCRIPT = """
import pathlib, time, torch, model
from zrun.worker import Session
torch.distributed.init_process_group("gloo")
rows = torch.load("data.pt")
net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
with Session(model=net, optimizer=optimizer) as run:
    for count, _ in enumerate(run.steps(total=100_000)):
        net(rows).sum().backward()
        optimizer.step()
        time.sleep(0.1)
        if count == 2 and torch.distributed.get_rank() == 0:
            with open("starts", "a") as starts:
                print(model.VERSION, file=starts)
"""


def edit(login, version):
    (login.folder / "model.py").write_text(f"VERSION = {version!r}\n")


def assert_is_stopped_by(login, name):
    login.set_queue("UP")
    login.drain()
    login.set_queue("DOWN")
    assert login.status()["state"] == "FAILED"
    assert f"{name} was edited since the job last trained" in " ".join(login.attempt("status").stdout.split())


def test_only_an_unedited_requeue_and_a_requested_resume_go_on(login):
    (login.folder / "train.py").write_text(SCRIPT)
    torch.save(torch.zeros(4, 2), login.folder / "data.pt")
    edit(login, "old")
    job = login.submit("--set nodes=2")
    login.admit()
    login.reach_time_limit(job)
    login.admit()

    login.reach_time_limit(job)
    torch.save(torch.ones(4, 2), login.folder / "data.pt")
    assert_is_stopped_by(login, "data.pt")

    torch.save(torch.zeros(4, 2), login.folder / "data.pt")
    login.zrun("resume --detach")
    edit(login, "in the queue")
    assert_is_stopped_by(login, "model.py")

    edit(login, "fixed")
    login.zrun("resume --detach")
    login.admit()
    assert login.starts() == ["old", "old", "fixed"]
