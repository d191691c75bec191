"""zrun's defaults leave a healthy job alone, and do not repeat a script's results."""

import json
import urllib.request
from pathlib import Path

import pytest
from tests.e2e.conftest import PATIENCE, until
from tests.support.e2e.default_job import job, start

from zrun.coordinator.journal.log import Journal
from zrun.decisions.events import Submitted

__all__ = ["job"]

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]


APPENDS = """
import os, pathlib, sys, time
with open(f"scores-{os.environ['RANK']}.csv", "a") as file:
    print("row", file=file)
pathlib.Path("nothing.csv").open("a").close()
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    while not all(os.path.exists(name) and os.path.getsize(name) for name in ("scores-0.csv", "scores-1.csv")):
        time.sleep(0.01)
    sys.exit(7) if os.environ["RANK"] == "1" else time.sleep(600)
"""


def test_a_script_that_appends_is_not_restarted(job):
    start(job, APPENDS)
    assert job.finish() == 100, job.output()
    assert "would append to scores-0.csv, scores-1.csv again" in job.verdict["reason"]
    assert (job.folder / "scores-0.csv").read_text() == "row\n"


@pytest.mark.long
def test_on_request_it_is_restarted_and_the_files_are_named(job):
    start(job, APPENDS, "--max-restarts=1")
    assert job.finish() == 0, job.output()
    assert f"may be duplicated: scores-0.csv, scores-1.csv (in {job.folder})\n" in job.output()


CLEARS = """
import os, pathlib, shutil, sys, time
first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
if first and os.environ["RANK"] == "0":
    shutil.rmtree("runs")
    os.makedirs("runs", exist_ok=True)
    import zrun.worker.link_benchmark
    pathlib.Path("cleared").touch()
while first and not os.path.exists("fail"):
    time.sleep(0.05)
print("restarted" if not first else "failing")
sys.exit(7 if first and os.environ["RANK"] == "0" else 0)
"""


def test_the_job_survives_the_script_clearing_runs_and_can_still_be_controlled_and_restarted(job):
    start(job, CLEARS, f"--set=env.PYTHONPATH={job.folder}")  # zrun is then imported through its links
    until("the deletion", (job.folder / "cleared").exists)
    until(
        "the restored files", lambda: all(any(job.folder.glob(f"runs/*/{n}")) for n in ("journal.db", "verdict.json"))
    )
    assert json.loads(job.zrun("status", "--json").stdout)["live"]
    (job.folder / "fail").touch()
    assert job.finish() == 0, job.output()
    assert (job.verdict["state"], job.verdict["attempt"]) == ("SUCCEEDED", 2)
    assert "restarted" in job.zrun("logs").stdout
    assert {".gitignore", "spec.json", "coordinator.log", "agent.log"} <= {one.name for one in job.run_dir.iterdir()}
    journal = Journal(job.run_dir / "journal.db")
    journal.discard_saved_states()
    assert sum(isinstance(entry.event, Submitted) for entry in journal.replay()) == 1
    journal.close()


@pytest.mark.long
def test_a_script_that_clears_runs_last_leaves_a_verdict(job):
    start(job, "import shutil\nshutil.rmtree('runs', ignore_errors=True)\nraise SystemExit(3)", "--max-restarts=0")
    assert job.finish() == 100, job.output()
    assert job.verdict["state"] == "FAILED"


WAITS = """
import http.server, os, pathlib, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])

def train():
    for _ in range(40):
        dist.all_reduce(torch.ones(1))
        optimizer.step()
        time.sleep(0.01)

def wait_for(name):
    pause = time.sleep  # the source does not show that this polls
    while not os.path.exists(name):
        pause(0.5)

train()
wait_for("data")
train()
if dist.get_rank() == 0:
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.SimpleHTTPRequestHandler) as server:
        pathlib.Path("port").write_text(str(server.server_port))
        server.handle_request()
train()
while dist.get_rank() == 0 and not os.path.exists("never"):
    time.sleep(0.5)
train()
dist.destroy_process_group()
"""


@pytest.mark.long
def test_polling_and_serving_are_waits_but_sleeping_while_peers_wait_is_not(job):
    def reason(*words):
        until(str(words), lambda: all(word in job.status().get("reason", "") for word in words), every_s=0.2)

    start(job, WAITS)
    reason("wait on purpose")
    (job.folder / "data").touch()
    reason("rank 0 missing", "wait on purpose")
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    direct.open(f"http://127.0.0.1:{Path(job.folder, 'port').read_text()}/port", timeout=60 * PATIENCE).close()
    reason("rank 0 missing", "step 121", "not proved, waiting 10 min")
    job.zrun("restart")
    until("a second attempt", lambda: job.status().get("attempt") == 2, 240, every_s=0.5)
    job.zrun("stop", "--now")
    job.finish()
