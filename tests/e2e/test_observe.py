"""Under `--observe`, zrun names crashes and hangs and does nothing else."""

import json
import os
import signal

import pytest
from tests.e2e.conftest import until
from tests.support.e2e.default_job import job, start  # noqa: F401 - a fixture

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

SCRIPT = """
import json, os, pathlib, signal, sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
timeout = dist.group.WORLD._get_backend(torch.device("cpu")).options._timeout.total_seconds()
seen = {"pid": os.getpid(), "seed": torch.initial_seed(), "timeout": timeout, "hash": os.getenv("PYTHONHASHSEED")}
pathlib.Path(f"seen-{rank}").write_text(json.dumps(seen))
optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
for step in range(30):
    if step == 20 and rank == 1:
        os.kill(os.getpid(), signal.SIGSTOP)
    dist.all_reduce(torch.ones(1))
    optimizer.step()

def terminated(*_):
    pathlib.Path("terminated").write_text(str(os.path.exists("cleaned-up")))
    sys.exit(1)

signal.signal(signal.SIGTERM, terminated)
dist.barrier()
if rank == 0:
    time.sleep(600)
try:
    raise ValueError("bad sample")
finally:
    while not os.path.exists("finish"):
        time.sleep(0.05)
    pathlib.Path("cleaned-up").touch()
"""


def test_a_hang_is_only_named_and_a_crash_ends_the_job_as_under_torchrun(job):  # noqa: F811
    job.env.pop("PYTHONHASHSEED", None)
    start(job, SCRIPT, "--observe", "--max-restarts=3", "--set=seed=5")
    until("the hang", lambda: "rank 1 stopped by a signal" in job.status().get("reason", ""), every_s=0.2)
    assert "only observes" in job.status()["reason"]
    seen = json.loads((job.folder / "seen-1").read_text())
    assert (seen["timeout"], seen["hash"]) == (1800, None)
    assert seen["seed"] != 5
    os.kill(seen["pid"], signal.SIGCONT)

    until("the exception", lambda: any("ValueError" in text for text in job.status().get("warnings", [])), every_s=0.2)
    assert job.status()["state"] == "RUNNING"
    (job.folder / "finish").touch()
    assert job.finish() == 100, job.output()
    assert (job.folder / "terminated").read_text() == "True"
    assert job.verdict["attempt"] == 1
    assert [job.verdict["incidents"][-1][key] for key in ("rank", "exception")] == [1, "ValueError"]
    assert "preparing standbys" not in (job.run_dir / "agent.log").read_text()
