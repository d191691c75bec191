"""Real jobs whose file system or server is away. The stories have one that comes back by itself."""

import errno

import pytest
from tests.support.outages import mounted_storage
from tests.support.servers import free_ports

pytestmark = pytest.mark.e2e

READS_FILES = """
import sys, time
from pathlib import Path
import torch
from zrun.worker import Loader, Session

class Files(torch.utils.data.Dataset):
    def __len__(self):
        return 8
    def __getitem__(self, index):
        return torch.tensor([float(Path(sys.argv[1], str(index)).read_text())])

if __name__ == "__main__":
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    loader = Loader(Files(), global_batch=2, num_workers=1, multiprocessing_context=sys.argv[2])
    with Session(model=model, optimizer=optimizer, data=loader) as run:
        for batch in run.steps(total=400):
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0 if Path("hurry").exists() else 0.2)
"""


@pytest.mark.system("root")
@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_the_wait_for_a_file_system_obeys_a_restart_and_saves_at_a_preemption(make_job, tmp_path, method):
    def waits_after(attempt):
        status = job.status()
        return status["attempt"] == attempt and "waiting for the storage" in status["reason"]

    (tmp_path / "train.py").write_text(READS_FILES)
    with mounted_storage(tmp_path) as storage:
        for index in range(8):
            (storage.source / str(index)).write_text(str(index))
        job = make_job(f"{tmp_path / 'train.py'} {storage.path} {method}", nproc=1, every=1000, memory="2 steps")
        job.change("crash: 0s..1s", "outage: 10m..10m")
        command = job.start()
        seen = job.wait_for_step(8)["step"]
        storage.fail(errno.ESTALE)
        job.until("the wait", lambda: waits_after(1))
        assert job.zrun("restart").returncode == 0
        job.until("the second wait", lambda: waits_after(2))
        command.terminate()
        assert job.finish() == 105, job.story()
        saved = job.verdict["saved"]["step"]
        assert saved >= seen - 3, job.story()
        assert (job.verdict["restarts"]["used"], job.verdict["quarantined"]) == (0, [])
        storage.recover()
        job.hurry()
        assert job.run() == 0, job.story()
    assert job.verdict["attempts"][-1]["resumed_step"] == saved
    assert [incident["class"] for incident in job.verdict["incidents"]] == ["outage"] * 2


def test_a_job_with_a_wrong_address_fails_and_says_so(make_job, tmp_path):
    (tmp_path / "train.py").write_text(f"import socket\nsocket.create_connection(('127.0.0.1', {free_ports(1)[0]}))\n")
    job = make_job(str(tmp_path / "train.py"), nproc=1)
    assert job.run() == 100, job.story()
    assert {incident["class"] for incident in job.verdict["incidents"]} == {"outage"}
    assert "check the address" in job.output()
