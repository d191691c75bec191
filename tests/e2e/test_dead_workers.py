"""When a loader's worker dies, the line and the sample are the worker's, or there are none."""

import re

import pytest

SCRIPT = """\
import ctypes, os, signal, sys, time, torch
from pathlib import Path

def decode(index):
    if index == 21:
        while not Path(f"ready-{os.environ['ZRUN_ATTEMPT']}").exists():
            time.sleep(0.01)
        if "killed" in sys.argv:
            os.kill(os.getpid(), signal.SIGKILL)
        os.abort() if "batched" in sys.argv else ctypes.string_at(0)
    return torch.tensor([float(index)])

class Clips:
    def __len__(self): return 32
    def __getitem__(self, index): return decode(index)

class Batched(Clips):
    def __getitems__(self, indices): return list(map(decode, indices))

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self): return map(decode, range(32))

if __name__ == "__main__":
    # By default, torch notices a death under forkserver only after 5 s, when this job already suspects a hang.
    torch.utils.data.dataloader._MultiProcessingDataLoaderIter._try_get_data.__defaults__ = (0.1,)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    data = {"batched": Batched, "stream": Stream}.get(sys.argv[1], Clips)()
    for batch in torch.utils.data.DataLoader(data, 4, num_workers=1, multiprocessing_context=sys.argv[2]):
        model(batch).sum().backward()
        print("trained on", *batch.int().flatten().tolist())
        if 16 in batch and (attempt := int(os.environ["ZRUN_ATTEMPT"])) < 3:
            Path(f"ready-{attempt}").touch()
            # The first death interrupts the step, and the second the next read. A fork server's child signals nothing.
            while attempt == 1 and sys.argv[2] != "forkserver":
                time.sleep(0.01)
        optimizer.step()
"""


def faults(job):
    return [incident for incident in job.verdict["incidents"] if not incident["suspicion"]]


@pytest.mark.parametrize("kind", ["plain fork", "batched fork", "plain spawn", "batched forkserver"])
def test_a_sample_that_crashes_its_worker_is_replaced(make_job, kind):
    job = make_job(f"train.py {kind}", nproc=1, extra="data: {max_quarantined: 10}\n")
    (job.folder / "train.py").write_text(SCRIPT)
    assert job.run() == 0, job.story()
    assert [(fault["where"], fault["batch"]) for fault in faults(job)] == [("train.py:10", None)] * 2
    assert all("sample 21)" in fault["headline"] for fault in faults(job))
    assert "trained on 20 20 22 23" in [line["msg"] for line in job.log_lines(3, 0)]


@pytest.mark.parametrize(("kind", "where"), [("stream", "train.py:10"), ("killed", None)])
def test_no_sample_is_named_without_proof(make_job, kind, where):
    job = make_job(f"train.py {kind} fork", nproc=1, restart="max_restarts: 1", extra="data: {max_quarantined: 10}\n")
    (job.folder / "train.py").write_text(SCRIPT.replace("< 3:", "< 99:"))
    assert job.run() != 0, job.story()
    assert {(fault["where"], fault["batch"]) for fault in faults(job)} == {(where, None)}
    assert not any("sample" in fault["headline"] for fault in faults(job))
    assert job.verdict["quarantined"] == []


DEADLOCKS = """\
import os, sys, threading, torch

class Rows:
    def __len__(self): return 64
    def __getitem__(self, index):
        if index == 41 and os.environ["ZRUN_ATTEMPT"] == "1":
            with (lock := threading.Lock()): lock.acquire()
        return torch.ones(1)

if __name__ == "__main__":
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    for batch in torch.utils.data.DataLoader(Rows(), 4, num_workers=1, multiprocessing_context=sys.argv[1]):
        model(batch).sum().backward()
        optimizer.step()
"""


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_a_deadlocked_worker_is_named_with_its_line(make_job, method):
    job = make_job(f"train.py {method}", nproc=1)
    (job.folder / "train.py").write_text(DEADLOCKS)
    job.start()
    job.until("the deadlock", lambda: re.search(r"loader worker is deadlocked at \S*train\.py:7", job.output()))
    assert job.zrun("restart").returncode == 0
    assert job.finish() == 0, job.story()
