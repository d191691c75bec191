"""A crash loop in one of zrun's own processes backs off and ends with its cause."""

import json
import signal
import subprocess

import pytest

from zrun.client.lookup import Target
from zrun.core.run_dir import RunFolder
from zrun.launch.supervisor import crash_loop, ssh_agents, supervision
from zrun.launch.supervisor import main as supervisor_main


@pytest.fixture
def parent(tmp_path, monkeypatch):
    monkeypatch.setattr(supervision, "SHM", tmp_path)
    return supervisor_main.Supervisor(RunFolder(tmp_path), lambda port: [], list)


def die(parent, child, code, lived_s, times):
    """Returns the delays before the restarts."""
    delays = []
    while len(delays) < times and not parent.failure_reason:
        child.started_at = child.next_start_at
        now = child.started_at + lived_s
        parent._handle_child_exit(child, code, now)
        delays.append(round(child.next_start_at - now, 1))
    return delays


@pytest.mark.parametrize("code", [1, -signal.SIGSEGV])
def test_an_agent_that_crashes_after_slow_imports(parent, code):
    parent.agent.log.write_text("Traceback:\n  File x\nImportError: libz.so\nzrun: please report it\n")
    assert die(parent, parent.agent, code, 20, 100) == [0.2, 0.4, 0.8, 1.6, 3.2] + [5.0] * 15
    assert parent.failure_reason
    assert Target("job", "", parent.folder).status()["reason"] == "the agent keeps crashing: ImportError: libz.so"


@pytest.mark.parametrize(("code", "lived_s"), [(-signal.SIGKILL, 20), (3, 40), (1, 3600)])
def test_kills_outages_and_rare_crashes_are_no_loop(parent, code, lived_s):
    assert die(parent, parent.agent, code, lived_s, 25) == [0.2] * 25


def test_a_crashing_coordinator_is_retried_only_while_ranks_run(parent, tmp_path):
    attempt = tmp_path / f"zrun-{parent.folder.job}-1-boot"
    attempt.mkdir()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as agent:
        parent.agent.pid = agent.pid
        parent.coordinator.restart_tracker.exits_since_reset = 5000  # hours later: the delay must not overflow
        assert die(parent, parent.coordinator, 1, 1, 3) == [5.0] * 3
        attempt.rmdir()
        die(parent, parent.coordinator, 1, 1, 1)
    assert parent.failure_reason.startswith("the coordinator died")


def test_agents_that_gave_up_are_not_started_again(parent):
    die(parent, parent.agent, crash_loop.GAVE_UP, 200, 1)
    assert not parent._over(200), "the job may be about to finish on the other nodes"
    assert parent._over(parent.agent.next_start_at)


def test_respawn_gives_up(restricted):
    program = "from zrun.cli.launcher import respawn as r; r.PAUSE_S = 0, 0; exit(r.respawn(['sh', '-c', 'echo cause; exit 1']))"
    assert restricted("", "-c", program, code=crash_loop.GAVE_UP).count("cause\n") == crash_loop.LIMIT


@pytest.mark.parametrize(("code", "gives_up"), [(1, True), (255, False)])
def test_ssh_gives_up_on_a_crashing_agent_but_not_on_an_unreachable_host(code, gives_up):
    host = ssh_agents.Host("node")
    with subprocess.Popen(["sh", "-c", f"exit {code}"]) as ended:
        ended.wait()
    for _ in range(crash_loop.LIMIT):
        host.process = ended
        host.check_for_exit(1.0)
    assert host.is_finished == gives_up


def broken(folder, program, condition):
    """Variables under which the real `program` fails at its start, whenever `condition` holds."""
    (folder / "broken").mkdir()
    (folder / "broken/sitecustomize.py").write_text(
        "import os, sys\n"
        "if 'zrun.launch.supervisor.main' in sys.orig_argv:\n"
        "    from zrun.launch.supervisor import crash_loop\n"
        "    crash_loop.LIMIT = 5\n"
        f"if {program!r} in sys.orig_argv and {condition}:\n"
        "    sys.modules['msgspec'] = None\n"
    )
    return {"PYTHONPATH": f"{folder}/broken"}


@pytest.mark.extended
def test_launch_and_status_name_the_cause(restricted, job_file, tmp_path):
    zrun = ("", "-m", "zrun.cli.main")
    assert "import of msgspec halted" in restricted(*zrun, "launch", job_file, code=1, env=broken(tmp_path, "agent", 1))
    reason = json.loads(restricted(*zrun, "status", "--json"))["reason"]
    assert reason.startswith("the agent keeps crashing: ModuleNotFoundError: import of msgspec")


@pytest.mark.e2e
@pytest.mark.long
def test_training_finishes_while_the_coordinator_keeps_crashing(restricted, job_file, tmp_path):
    (tmp_path / "train.py").write_text("""
import json, os, pathlib, time
run = pathlib.Path(os.environ["ZRUN_RUN_DIR"])
coordinator = lambda: json.loads((run / "supervisor.json").read_text())["coordinator"]
(run / "broken").touch()
os.kill(coordinator()["pid"], 9)
while coordinator()["deaths"] < 6:
    time.sleep(0.1)
pathlib.Path("finished").touch()
""")
    env = broken(tmp_path, "coordinator", "os.path.exists('broken')")
    assert "import of msgspec halted" in restricted("", "-m", "zrun.cli.main", "launch", job_file, code=1, env=env)
    assert (tmp_path / "finished").exists()
