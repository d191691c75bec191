"""After the save for Ctrl-C, the script gets its KeyboardInterrupt. A preemption and `zrun stop` raise none."""

import os
import signal
import sys
from pathlib import Path

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.e2e.two_agents.conftest import make_cluster  # noqa: F401 - a fixture

from zrun.client.http import Client

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SCRIPT = SCRIPTS / "exports.py"
PATH = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
COMMANDS = {"python": ["python"], "torchrun": ["torchrun", "--standalone", "--nproc-per-node=2"]}
FRAMEWORKS = [pytest.param(name, marks=pytest.mark.extended) for name in ("trainer", "lightning")]


def training(job):
    job.until("step 5", (job.folder / "training").exists)
    return job.launches[-1]


def assert_stopped_and_exported(job):
    verdict = job.verdict
    assert (verdict["state"], verdict["incidents"]) == ("STOPPED", []), job.story()
    assert verdict["reason"].endswith("and saved it"), job.story()
    assert (job.folder / "exported").exists(), job.story()
    assert "zrun ended" not in job.output()


@pytest.mark.parametrize("launch", [*COMMANDS, "job file"])
@pytest.mark.parametrize("loop", [*FRAMEWORKS, "session"])
def test_the_scripts_handler_runs_and_the_job_stays_stopped(make_job, loop, launch):
    job = make_job(f"{SCRIPT} {loop} 1", env=PATH)
    if launch in COMMANDS:
        job.in_background(*COMMANDS[launch], str(SCRIPT), loop, "1")
    else:
        job.start()
    os.killpg(training(job).pid, signal.SIGINT)
    assert job.finish() == (-signal.SIGINT if launch in COMMANDS else 130), job.story()
    assert_stopped_and_exported(job)


@pytest.mark.parametrize("node_count", [1, 2])
def test_an_export_whose_bytes_flow_outlasts_the_grace_period(make_job, request, node_count):
    make = make_job if node_count == 1 else request.getfixturevalue("make_cluster")("a", "b").job
    job = make(f"{SCRIPT} session 20")
    job.start("--set", "stop_grace=8s")
    if node_count == 1:
        training(job).send_signal(signal.SIGINT)
    else:  # with a shared coordinator, Ctrl-C only detaches
        training(job)
        with Client(job.env["ZRUN_COORDINATOR"], Path(job.env["ZRUN_TOKEN_FILE"]).read_text().strip()) as client:
            client.send_command(job.run_dir.name, "stop", {"signal": "INT"})
    job.finish()
    assert_stopped_and_exported(job)


@pytest.mark.parametrize("how", ["preemption", "zrun stop"])
def test_no_other_stop_exports_the_unfinished_model(make_job, how):
    job = make_job(f"{SCRIPT} session 1")
    job.start()
    process = training(job)
    if how == "preemption":
        process.terminate()
    else:
        assert job.zrun("stop").returncode == 0
    job.finish()
    assert job.verdict["state"] == ("PREEMPTED" if how == "preemption" else "STOPPED")
    assert job.verdict["reason"].endswith("and saved it"), job.story()
    assert not (job.folder / "export.bin").exists()
