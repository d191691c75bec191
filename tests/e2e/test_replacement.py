"""A replaced container continues its job with only the volume left, and two launches never train on one run."""

import fcntl
import json
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.e2e.conftest import until
from tests.support.e2e.containers import HOSTS, Site

from zrun.formats.checkpoint.directory import parse_step

pytestmark = pytest.mark.system("root", "unshare", "ip")
on_file_server = pytest.mark.system("bindfs")

SCRIPT = str(Path(__file__).parent / "scripts" / "replaced.py")
ZRUN = ("zrun", "--set", "checkpoint.every=5 steps", "--set", "standby.enabled=false")
COMMAND = (*ZRUN, "--nproc-per-node", "1", SCRIPT)
PREEMPTED = 105


@pytest.fixture
def site(tmp_path, request):
    has_server = any("bindfs" in marker.args for marker in request.node.iter_markers("system"))
    site = Site(tmp_path, ("client-1", "client-2") if has_server else ())
    yield site
    site.close()


def only_run(site):
    [run] = (site.volume / "runs").glob("replaced-*")
    return run


def newest_checkpoint(directory):
    # A save's temporary folder has its manifest before it is renamed, and its name gives no step.
    return max((parse_step(path.parent.name) or 0 for path in directory.glob("step-*/manifest.json")), default=0)


def train_and_save(container, directory=None):
    container.train(6)
    directory = directory or only_run(container.site) / "checkpoints"
    container.wait_until("a checkpoint", lambda: newest_checkpoint(directory))


def has_awaited_a_lease(site):
    return '"NodeSilent"' in (only_run(site) / "events.jsonl").read_text()


def mount_with_fs_group(site):
    subprocess.run(["chmod", "-R", "g+rwX", site.volume], check=False)  # a live job's files come and go


def with_only_checkpoints_in_common(site, *options):
    directory = f"checkpoint.dir={site.mount_point}/checkpoints"
    return (*ZRUN, "--set", directory, "--run-dir", str(site.own_disk / "runs"), *options, *COMMAND[len(ZRUN) :])


def test_a_killed_container_is_replaced(site):
    old = site.start("box-a", *COMMAND)
    train_and_save(old)
    old.kill()
    run = only_run(site)
    saved_step = newest_checkpoint(run / "checkpoints")
    exposed_token = (run / "token").read_text()
    mount_with_fs_group(site)

    new = site.start("box-b", *COMMAND)
    new.train(1)
    assert saved_step < new.steps[0] <= old.steps[-1] + 1
    assert only_run(site) == run
    assert (run / "token").read_text() != exposed_token
    assert "so it has a new one" in new.output


def test_sigterm_ends_the_wait_for_the_old_node_and_the_next_container_resumes(site):
    old = site.start("box-a", *COMMAND)
    train_and_save(old)
    old.kill()

    waiting = site.start("box-b", *COMMAND)
    waiting.wait_until("its coordinator", lambda: "dashboard" in waiting.output)
    waiting.signal(signal.SIGTERM)
    assert waiting.end() == PREEMPTED, waiting.output
    assert not waiting.steps

    new = site.start("box-c", *COMMAND)
    new.train(1)
    assert new.steps[0] > 5
    assert not has_awaited_a_lease(site)


def test_the_second_replacement_does_not_wait_for_the_first_container(site):
    for host in HOSTS:
        container = site.start(host, *COMMAND)
        train_and_save(container)
        container.kill()
    assert container.steps[0] > 5
    assert not has_awaited_a_lease(site)


def test_a_live_job_survives_a_second_mount_and_the_deaths_of_its_processes(site):
    live = site.start("box-a", *COMMAND)
    train_and_save(live)
    run = only_run(site)
    token = (run / "token").read_text()

    def read_pid(program):
        return json.loads((run / "supervisor.json").read_text())[program]["pid"]

    for program in ("coordinator", "agent"):
        mount_with_fs_group(site)
        pid = read_pid(program)
        live.run("sh", "-c", f"kill -9 {pid}")
        live.wait_until(f"a new {program}", lambda: read_pid(program) not in (0, pid))  # noqa: B023
        live.train(40)
    assert (run / "token").read_text() == token
    assert live.run("zrun", "stop", run.name).returncode == 0


def test_the_surviving_node_rejoins_a_first_node_with_a_new_name(site):
    def start(host, node_rank):
        nodes = ("--nnodes", "2", "--node-rank", node_rank, "--master-addr", "127.0.0.1", "--master-port", "29400")
        return site.start(host, *ZRUN, *nodes, "--nproc-per-node", "1", SCRIPT)

    first = start("box-a", "0")
    survivor = start("box-b", "1")
    train_and_save(first)
    first.kill()
    mount_with_fs_group(site)

    new = start("box-c", "0")
    new.train(3)
    survivor.train(3)
    assert new.steps[0] > 5


@on_file_server
def test_a_job_files_lease_waits_for_the_script_to_create_its_output_folder(site):
    script = "import os, runpy\nos.makedirs('out')\n" + f"runpy.run_path({SCRIPT!r}, run_name='__main__')\n"
    (site.volume / "train.py").write_text(script)
    checkpoint = {"dir": f"{site.mount_point}/out", "every": "5 steps"}
    (site.volume / "job.yaml").write_text(json.dumps({"name": "own", "run": ["train.py"], "checkpoint": checkpoint}))
    live = site.start("box-a", "zrun", "launch", "job.yaml", view="client-1")
    live.wait_until("the lease", lambda: any(site.volume.glob("out/.zrun/lease-*")))
    live.train(3)
    assert "attempt 2" not in live.output


@on_file_server
def test_a_lingering_lock_is_awaited(site):
    old = site.start("box-a", *COMMAND, view="client-1")
    train_and_save(old)
    old.kill()
    run = only_run(site)

    with ExitStack() as locks:
        for path in (site.through("client-1") / "runs" / run.name).glob("*.lock"):
            fcntl.flock(locks.enter_context(path.open("r+")), fcntl.LOCK_EX)
        written_at = {path: path.stat().st_mtime_ns for path in run.iterdir()}
        new = site.start("box-b", *COMMAND, view="client-1")
        new.wait_until("the wait for the lock", lambda: "its lock is still held" in new.output)
        assert {path: path.stat().st_mtime_ns for path in run.iterdir()} == written_at
    new.train(1)
    assert new.steps[0] > 5
    assert only_run(site) == run


@on_file_server
def test_zrun_resume_takes_the_lease_of_a_lost_machine(site):
    old = site.start("box-a", *COMMAND, view="client-1")
    train_and_save(old)
    old.kill()

    new = site.start("box-b", "zrun", "resume", f"runs/{only_run(site).name}", view="client-2")
    new.train(3)
    assert new.steps[0] > 5
    assert [lease.name for lease in only_run(site).glob("lease.*")] == ["lease.2"]


@on_file_server
def test_a_live_job_keeps_its_run_without_shared_locks_even_while_its_coordinator_is_stopped(site):
    live = site.start("box-a", *COMMAND, view="client-1")
    train_and_save(live)
    run = only_run(site)
    coordinator = json.loads((run / "supervisor.json").read_text())["coordinator"]["pid"]
    live.run("sh", "-c", f"kill -STOP {coordinator}")

    refused = site.start("box-b", *ZRUN, f"--resume={run.name}", *COMMAND[len(ZRUN) :], view="client-2")
    assert refused.end() == 2
    assert f"{run.name} is live" in refused.output
    second = site.start("box-b", *COMMAND, view="client-2")
    second.train(1)
    assert second.steps[0] == 1
    assert "is live with the same command; starting another run" in second.output
    second.kill()

    live.run("sh", "-c", f"kill -CONT {coordinator}")
    live.train(3)
    assert live.run("zrun", "stop", run.name).returncode == 0
    live.end()
    assert live.steps == list(range(1, len(live.steps) + 1))
    assert not list(run.glob("lease.*"))


@on_file_server
def test_a_live_job_keeps_its_checkpoint_dir_until_it_ends(site):
    command = with_only_checkpoints_in_common(site)
    live = site.start("box-a", *command, view="client-1")
    train_and_save(live, site.volume / "checkpoints")

    fresh = site.start("box-c", *with_only_checkpoints_in_common(site, "--fresh"), view="client-2")
    assert fresh.end() == 2
    assert "is in use by" in fresh.output
    new = site.start("box-b", *command, view="client-2")
    new.wait_until("the wait", lambda: "on box-a to end" in new.output)
    live.train(20)
    assert not new.steps

    live.signal(signal.SIGTERM)
    assert live.end() == PREEMPTED, live.output
    new.train(1)
    assert new.steps[0] == live.steps[-1] + 1


@on_file_server
@pytest.mark.parametrize("shares_run", [True, False], ids=["run", "checkpoints"])
def test_a_suspended_job_whose_lock_was_invisible_ends_when_it_wakes(site, shares_run):
    command = COMMAND if shares_run else with_only_checkpoints_in_common(site)
    suspended = site.start("box-a", *command, view="client-1")
    train_and_save(suspended, None if shares_run else site.volume / "checkpoints")
    suspended.signal_all(signal.SIGSTOP)

    new = site.start("box-b", *command, view="client-2")
    new.train(10)
    assert new.steps[0] > 5
    suspended.signal_all(signal.SIGCONT)
    suspended.process.send_signal(signal.SIGCONT)  # unshare stops with its child
    assert suspended.end() == 1
    assert "another launch has taken" in suspended.output

    new.train(10)
    new.signal(signal.SIGTERM)
    assert new.end() == PREEMPTED, new.output
    assert new.steps == list(range(new.steps[0], new.steps[-1] + 1))


@on_file_server
def test_the_launch_of_a_shell_script_does_not_wait_for_its_lease_again(site):
    (site.volume / "train.sh").write_text(f"echo begun\ntorchrun --standalone {SCRIPT}\n")
    old = site.start("box-a", *ZRUN, "bash", "train.sh", view="client-1")
    train_and_save(old)
    old.kill()

    new = site.start("box-b", *ZRUN, "bash", "train.sh", view="client-2")
    until("the first step", lambda: new.steps or new.process.poll() is not None, 180)
    assert new.steps[0] > 5, new.output
    assert new.output.count("for a sign of life") == 1
