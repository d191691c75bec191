"""Real jobs leave a bad node, and the node check finds one."""

import json
import re
import subprocess
import sys

import pytest
from tests.agent.host.fake_nvml import install_fake_nvml
from tests.e2e.conftest import SCRIPTS, ZRUN, until

pytestmark = [pytest.mark.e2e, pytest.mark.long]

AT_STEP_13 = """
import os, runpy, time
from zrun.worker import Session

def steps(run, *args, original=Session.steps, **kwargs):
    for batch in original(run, *args, **kwargs):
        on_b = "/node-b/" in os.environ["ZRUN_ATTEMPT_DIR"]
        if run.step == 13:
            {fault}
        yield batch

Session.steps = steps
runpy.run_path({toy!r}, run_name="__main__")
"""


def wait_for_nodes(cluster):
    def connected():
        listed = subprocess.run([*ZRUN, "ls", "--nodes", "--json"], env=cluster.env, capture_output=True, check=True)
        return sum(bool(node["cores"]) for node in json.loads(listed.stdout)) == len(cluster.agents)

    until("all agents", connected, 120)


def weights(job):
    lines = job.log_lines(job.verdict["attempt"], 0)
    return re.search(r"sha256=(\w+)", " ".join(line["msg"] for line in lines))[1]


def test_a_failure_that_stays_on_one_node_changes_no_weight(make_cluster, make_job, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        AT_STEP_13.format(fault="if on_b: raise OSError('a damaged local copy')", toy=str(SCRIPTS / "toy.py"))
    )
    cluster = make_cluster("a", "b", "c")
    wait_for_nodes(cluster)
    job = cluster.job(f"{script} --steps 20")
    assert job.run() == 0, job.story()
    assert [incident["node"] for incident in job.verdict["incidents"]] == ["b", "b"]
    assert "the fault is b's" in job.verdict["incidents"][1]["decision"]
    reference = make_job(f"{SCRIPTS / 'toy.py'} --steps 20")
    assert reference.run() == 0
    assert weights(job) == weights(reference)


@pytest.mark.system("g++")
def test_an_xid_moves_a_running_job_without_losing_a_step(make_cluster, tmp_path):
    cluster = make_cluster("a", "c")
    cluster.env |= install_fake_nvml(tmp_path)
    cluster.start_agent("b")
    wait_for_nodes(cluster)
    job = cluster.job(f"{SCRIPTS / 'toy.py'} --steps 100000")
    job.start()
    job.wait_for_step(12)
    assert "GPUs: 2, 90% busy" in job.zrun("status").stdout
    (tmp_path / "xid").write_text("64")
    job.until(
        "the recovery", lambda: any(not one["open"] and not one["suspicion"] for one in job.status()["incidents"]), 300
    )
    assert list(job.workers("c")) == [1]
    job.zrun("stop")
    job.finish()
    assert (job.incident["class"], job.incident["node"], job.incident["steps_lost"]) == ("hardware", "b", 0)


def write_faulty_python(tmp_path, condition):
    """Return an interpreter under which the node check's sums are wrong if `condition` holds."""
    python = tmp_path / "python"
    python.write_text(f"""#!{sys.executable}
import os, runpy, sys
if not sys.argv[1].endswith("node_check.py") or not {condition}:
    os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
import torch.distributed as dist
dist.all_reduce = lambda tensor, original=dist.all_reduce: original(tensor.add_(1))
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
""")
    python.chmod(0o700)
    return python


def test_doctor_isolates_a_node_whose_sums_are_wrong(make_cluster, tmp_path):
    python = write_faulty_python(tmp_path, "'FAULTY' in os.environ")
    cluster = make_cluster("a", "c")
    cluster.env |= {"FAULTY": "1", "ZRUN_HEALTH_COMMAND": "exit 3"}
    cluster.start_agent("b")
    wait_for_nodes(cluster)
    (tmp_path / "job.yaml").write_text(f"name: toy\nrun: {SCRIPTS / 'toy.py'}\npython: {python}\n")
    command = [*ZRUN, "doctor", tmp_path / "job.yaml", "--nodes", "--all-reduce", "--json"]
    done = subprocess.run(command, env=cluster.env, capture_output=True, check=False)
    findings = json.loads(done.stdout)["findings"]
    checked = {one["node"]: one for one in findings if one["subject"] == "all-reduce"}
    assert {node: one["weight"] for node, one in checked.items()} == {"a": "ok", "b": "problem", "c": "ok"}
    assert "the sum on cpu was wrong" in checked["b"]["text"]
    assert [one["node"] for one in findings if one["subject"] == "hardware"] == ["b"]
    assert done.returncode == 1


def test_healthy_nodes_pass_the_check_after_a_hang(make_cluster, tmp_path):
    script = tmp_path / "train.py"
    fault = "if os.environ['ZRUN_ATTEMPT'] == '1': time.sleep(3600)"
    script.write_text(AT_STEP_13.format(fault=fault, toy=str(SCRIPTS / "toy.py")))
    job = make_cluster("a", "b").job(f"{script} --steps 20", extra="watchdog: {step: 5s, patience: 2s}\n")
    assert job.run() == 0, job.story()
    assert any("node check: 2 of 2 nodes passed" in one["because"] for one in job.verdict["incidents"])


def test_a_faulty_spare_is_found_while_idle(make_cluster, tmp_path):
    cluster = make_cluster("a", "c", "d")
    cluster.start_agent("b")
    wait_for_nodes(cluster)
    python = write_faulty_python(tmp_path, f"os.getppid() == {cluster.agents['b'].pid}")
    job = cluster.job(
        f"{SCRIPTS / 'toy.py'} --steps 100000",
        nodes=1,
        extra=f"python: {python}\nplacement: {{spares: 3}}\nstandby: {{paced: false}}\n",
    )
    job.start()
    job.until("the check", lambda: "it failed the node check as a spare" in job.zrun("events").stdout, 300)
    assert (job.status()["attempt"], list(job.workers("a"))) == (1, [0])
    events = job.zrun("events").stdout.splitlines()
    assert ["with d, all-reduce: the sum on cpu was wrong" in line for line in events if "as a spare:" in line] == [
        True
    ]
    assert b"quarantined" in subprocess.check_output([*ZRUN, "ls", "--nodes"], env=cluster.env)
    job.zrun("stop")
    job.finish()
