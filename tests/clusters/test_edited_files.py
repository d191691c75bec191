"""A Session on two nodes of a real Slurm, whose project is edited between its attempts."""

import pytest
import torch

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
SCRIPT = """
import os, pathlib, time, torch, model
from zrun.worker import Session
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
rows = torch.load(f"data-{rank}.pt")
net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
with Session(model=net, optimizer=optimizer) as run:
    for count, _ in enumerate(run.steps(total=100_000)):
        net(rows).sum().backward()
        optimizer.step()
        time.sleep(0.1)
        if rank == 1 and pathlib.Path("kill").exists():
            os.remove("kill")
            os.kill(os.getpid(), 9)
        if count == 2 and rank == 0:
            with open("starts", "a") as starts:
                print(model.VERSION, file=starts)
"""


@pytest.fixture(autouse=True)
def _project(login):
    (login.folder / "train.py").write_text(SCRIPT)
    edit(login, "old")
    for rank in (0, 1):
        torch.save(torch.zeros(4, 2), login.folder / f"data-{rank}.pt")


def edit(login, version):
    (login.folder / "model.py").write_text(f"VERSION = {version!r}\n")


def assert_is_stopped_by(login, name):
    login.set_queue("UP")
    login.drain()
    login.set_queue("DOWN")
    assert login.status()["state"] == "FAILED"
    assert f"{name} was edited" in " ".join(login.attempt("status").stdout.split())


def test_only_an_unedited_requeue_and_a_requested_resume_go_on(login):
    job = login.submit("--set nodes=2")
    login.admit()
    login.reach_time_limit(job)
    login.admit()

    login.reach_time_limit(job)
    torch.save(torch.ones(4, 2), login.folder / "data-0.pt")
    assert_is_stopped_by(login, "data-0.pt")

    torch.save(torch.zeros(4, 2), login.folder / "data-0.pt")
    login.zrun("resume --detach")
    edit(login, "in the queue")
    assert_is_stopped_by(login, "model.py")

    edit(login, "fixed")
    login.zrun("resume --detach")
    login.admit()
    assert login.starts() == ["old", "old", "fixed"]


def test_a_restart_stops_for_data_that_only_the_second_node_reads(login):
    login.submit("--set nodes=2 --set restart.max_restarts=3")
    login.admit()
    (login.folder / "kill").touch()
    login.until("the restart", lambda: len(login.starts()) == 2)
    torch.save(torch.ones(4, 2), login.folder / "data-1.pt")
    (login.folder / "kill").touch()
    assert_is_stopped_by(login, "data-1.pt")
    assert login.starts() == ["old", "old"]
