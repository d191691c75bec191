"""A process that the script starts is a rank once it joins a process group. The bare command is the reference."""

import importlib.util
import json
import os
import signal
import socket
import subprocess
import sys

import pytest
import torch
from playwright.sync_api import expect
from tests.dashboard.conftest import SLOW_MS, browser  # noqa: F401 - a fixture
from tests.e2e.conftest import ZRUN
from tests.support.e2e import takeover
from tests.support.e2e.own_ranks import SCRIPT, held_pid

from zrun.core.host import procfs

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]
folder = takeover.folder


@pytest.fixture(scope="module")
def bare_weights(tmp_path_factory):
    place = tmp_path_factory.mktemp("bare")
    subprocess.run([sys.executable, SCRIPT, "fork:2:"], cwd=place, check=True)
    return weights(place)


def weights(place, group=1):
    return torch.load(place / f"group-{group}.pt")["model"]["module.weight"].tolist()


def start(folder, groups, form="command", options=()):
    folder.write("train.py", SCRIPT.read_text())
    if form == "job-file":
        folder.write("job.yaml", f"name: own\nrun: train.py {groups}\nnproc_per_node: 1\n")
        return folder.type("launch", "job.yaml")
    if form == "shell":
        folder.write("run.sh", f"python train.py {groups}\nexit $?\n")
        return folder.type("bash", "run.sh")
    return folder.type(*options, "python", "train.py", *groups.split())


def ask(folder, *words):
    return subprocess.check_output([*ZRUN, *words], cwd=folder.folder, env=folder.env, text=True)


def verdict(folder):
    (path,) = folder.folder.glob("runs/*/verdict.json")
    return json.loads(path.read_text())


def line_of(code):
    numbers = (number for number, line in enumerate(SCRIPT.read_text().splitlines(), 1) if code in line)
    return f"train.py:{next(numbers)}"


@pytest.mark.parametrize(
    ("how", "form"),
    [("fork", "command"), ("torch", "job-file"), ("parent", "command"), ("subprocess", "job-file"), ("fork", "shell")],
)
def test_a_killed_rank_is_a_fault_and_the_script_resumes(folder, bare_weights, how, form):
    start(folder, f"{how}:2:hold", form)
    pid = held_pid(folder)
    stacks = ask(folder, "stacks")
    assert "in disturb" in stacks
    assert "in backward" in stacks
    os.kill(pid, signal.SIGKILL)
    assert folder.finish() == 0
    output = folder.output()
    assert "rank 1 was killed by SIGKILL" in output
    assert "zrun: warning" not in output
    assert "resume risk" not in output
    assert "--capture-loop" not in output
    assert [attempt["resumed_step"] for attempt in verdict(folder)["attempts"]][1:] == [20]
    assert weights(folder.folder) == bare_weights
    assert "rank 1 of group-1 is done" in ask(folder, "logs", "--rank", "1")


@pytest.mark.parametrize("groups", ["fork:3: fork:2:mismatch", "parent:3: parent:2:mismatch"], ids=["fork", "parent"])
def test_a_deadlock_in_a_later_group_names_both_lines(folder, groups):
    start(folder, groups, options=("--max-restarts", "0"))
    assert folder.finish() != 0
    assert line_of("dist.barrier()") in folder.output()
    assert line_of(".backward()") in folder.output()


def test_a_sweep_may_end_its_workers_and_ignore_their_errors(folder, bare_weights):
    start(folder, "fork:2:terminate fork:1:dismiss fork:3:raise fork:2:")
    assert folder.finish() == 0
    output = folder.output()
    for number, statuses in enumerate(([-15, -15], [-9], [1, 1, 1], [0, 0]), 1):
        assert f"group-{number} ended with {statuses}" in output
    assert f"rank 2 raised ValueError at {line_of('a bad trial')}, and the script" in output
    assert verdict(folder)["incidents"] == []
    assert weights(folder.folder, 4) == bare_weights


def test_an_idle_group_is_no_hang(folder):
    start(folder, "fork:2:idle", options=("--set", "watchdog.collective=3s", "--set", "watchdog.patience=1s"))
    held_pid(folder)
    with pytest.raises(subprocess.TimeoutExpired):
        folder.launches[-1].wait(10)
    folder.write("group-1.release", "")
    assert folder.finish() == 0
    assert "ended with [0, 0]" in folder.output()
    assert verdict(folder)["incidents"] == []


DRIVER = """
import multiprocessing, sys, threading, time
import torch.distributed as dist

def serve(rank, tasks):
    dist.init_process_group("gloo", "tcp://127.0.0.1:" + sys.argv[1], rank=rank, world_size=2)
    dist.barrier()
    tasks.send("ready")
    tasks.recv()

pipes = [multiprocessing.Pipe() for _ in range(2)]
for rank, (_, tasks) in enumerate(pipes):
    multiprocessing.get_context("fork").Process(target=serve, args=(rank, tasks), daemon=True).start()
for ours, _ in pipes:
    ours.recv()
for step in range(1, 61):
    print(f"step {step}", flush=True)
    time.sleep(0.2)
threading.Event().wait()
"""


def test_a_drivers_printed_steps_count_while_its_group_is_idle(folder):
    folder.write("driver.py", DRIVER)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = str(probe.getsockname()[1])
    options = ("--set", r"watchdog.log_pattern=step (?P<step>\d+)", "--set", "watchdog.patience=2s")
    folder.type(*options, "--max-restarts", "0", "python", "driver.py", port)
    assert folder.finish() != 0
    faults = [incident for incident in verdict(folder)["incidents"] if not incident["suspicion"]]
    assert [(fault["class"], fault["step"]) for fault in faults] == [("hang", 60)]


def test_the_error_that_fails_the_script_is_that_of_its_rank(folder):
    start(folder, "torch:2:raise", options=("--max-restarts", "0"))
    assert folder.finish() != 0
    assert "rank 1 raised ValueError" in folder.output()


@pytest.mark.parametrize(("whom", "status"), [("ctrl-c", -signal.SIGINT), ("zrun", 105), ("all", 105)])
def test_a_signal_ends_the_ranks_without_a_restart(folder, whom, status):
    command = start(folder, "fork:2:hold")
    script = procfs.read_stat(held_pid(folder)).ppid
    for pid in [*procfs.children(script), script] if whom == "all" else []:
        os.kill(pid, signal.SIGTERM)
    command.send_signal(signal.SIGINT if whom == "ctrl-c" else signal.SIGTERM)
    assert folder.finish() == status
    assert len(verdict(folder)["attempts"]) == 1
    assert verdict(folder)["script_checkpoint"]["step"] == 20


def test_a_slow_command_may_kill_a_rank_and_a_hang_after_a_pause_is_seen(folder):
    limits = ("--set", "watchdog.step=8s", "--set", "watchdog.patience=1s", "--max-restarts", "0")
    start(folder, "fork:1:command fork:2:pause", options=limits)
    assert folder.finish() != 0
    assert "group-1 ended with [-9]" in folder.output()
    faults = [incident for incident in verdict(folder)["incidents"] if not incident["suspicion"]]
    assert [(fault["class"], fault["rank"]) for fault in faults] == [("hang", 1)]


def test_a_command_in_the_background_excuses_no_kill(folder):
    start(folder, "fork:1:monitor", options=("--max-restarts", "0"))
    folder.until("the monitor", (folder.folder / "monitoring").exists)
    os.kill(held_pid(folder), signal.SIGKILL)
    assert folder.finish() != 0
    assert "FAILED: rank 0 was killed by SIGKILL" in folder.output()


def test_the_dashboard_has_a_row_for_each_rank(folder, browser):  # noqa: F811
    start(folder, "fork:3:hold")
    held_pid(folder)
    address = json.loads((folder.run_dir / "coordinator.json").read_text())["address"]
    with browser.new_page(viewport={"width": 1440, "height": 1100}) as page:
        page.goto(f"{address}/login#token={(folder.run_dir / 'token').read_text().strip()}")
        page.wait_for_url(f"{address}/")
        page.goto(f"{address}/#/{folder.run_dir.name}")
        rows = page.locator(".rank-table tbody tr")
        expect(rows.locator("th")).to_have_text(["0", "1", "2"], timeout=SLOW_MS)
        expect(rows.locator("td:nth-of-type(3)")).to_have_text(["25"] * 3, timeout=SLOW_MS)
        expect(rows.locator("td:nth-of-type(4)")).to_contain_text(["reduce", "reduce", "\N{EN DASH}"], timeout=SLOW_MS)
        page.screenshot(path=folder.folder / "ranks.png", full_page=True)
    folder.write("group-1.release", "")
    assert folder.finish() == 0


LONE_WORKERS = """
import json, os, subprocess, sys

def work(_index, name):
    import torch, torch.distributed as dist
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    timeout = dist.group.WORLD._get_backend(torch.device("cpu")).options._timeout.total_seconds()
    modules = sorted(name for name, module in list(sys.modules.items()) if "IS_USERS" in getattr(module, "__dict__", ()))
    json.dump({"timeout": timeout, "users": modules, "all": list(sys.modules)}, open(f"seen-{name}", "w"))

if __name__ == "__main__" and sys.argv[1:]:
    work(0, sys.argv[1])
elif __name__ == "__main__":
    subprocess.run([sys.executable, "worker/work.py", "subprocess"], check=True)
    import torch
    for method in ("spawn", "fork"):
        torch.multiprocessing.start_processes(work, (method,), start_method=method)
"""


@pytest.fixture
def lone_workers(folder):
    (folder.folder / "worker").mkdir()
    folder.write("train.py", LONE_WORKERS)
    folder.write("worker/work.py", LONE_WORKERS)
    return folder


def test_a_first_group_outlasts_the_watchdog_however_its_rank_was_started(lone_workers):
    output = lone_workers.ends("--set", "watchdog.step=1h", "python", "train.py")
    for name in ("subprocess", "spawn", "fork"):
        assert lone_workers.seen(name)["timeout"] > 3600, name
    assert "zrun: warning" not in output


def test_a_subprocess_may_have_files_that_are_named_like_standard_modules(lone_workers):
    folder = lone_workers
    subprocess.run([sys.executable, "worker/work.py", "bare"], cwd=folder.folder, check=True)
    names = sys.stdlib_module_names - {*folder.seen("bare")["all"], *sys.builtin_module_names}
    names = sorted(filter(importlib.util.find_spec, names))  # the library probes for those of other systems
    for name in names:
        folder.write(f"worker/{name}.py", "IS_USERS = True")
    folder.write("run.sh", "python worker/work.py shadowed\nexit $?")
    output = folder.ends("bash", "run.sh")
    assert folder.seen("shadowed")["users"] == []
    assert set(folder.seen("shadowed")["all"]).isdisjoint(names), "the script would not get its own"
    assert "zrun: warning" not in output


def test_groups_that_train_at_once_resume_from_their_own_checkpoints(folder):
    folder.write("train.py", SCRIPT.with_name("concurrent_groups.py").read_text())
    bare = folder.folder / "bare"
    bare.mkdir()
    (bare / "killed").touch()
    subprocess.run([sys.executable, "../train.py"], cwd=bare, check=True)

    output = folder.ends("python", "train.py")
    for trial, step in (("fast", 30), ("slow", 20)):
        assert (folder.folder / f"{trial}.txt").read_text() == (bare / f"{trial}.txt").read_text()
        assert f"{trial} begins after step {step}" in output
    assert "several process groups train at the same time" in output
    assert "resume risk" not in output
    assert "--resume" not in output


@pytest.mark.extended
@pytest.mark.parametrize("framework", ["lightning", "trainer"])
def test_a_framework_in_spawned_workers_ends_with_the_bare_weights_after_a_kill(folder, framework):
    folder.write("train.py", SCRIPT.with_name("spawned_frameworks.py").read_text())
    folder.env["OMP_NUM_THREADS"] = "1"
    bare = folder.folder / "bare"
    bare.mkdir()
    (bare / "group-1.pid").touch()
    subprocess.run([sys.executable, "../train.py", framework], cwd=bare, env=folder.env, check=True)

    folder.type("python", "train.py", framework)
    pid = held_pid(folder)
    folder.until("both rows", lambda: [row["step"] for row in folder.ranks().values()] == [11, 11], 30)
    os.kill(pid, signal.SIGKILL)
    assert folder.finish(300) == 0
    assert (folder.folder / "weights").read_text() == (bare / "weights").read_text()
    assert "rank 1 was killed by SIGKILL" in folder.output()
    assert "zrun: warning" not in folder.output()
    assert "resume risk" not in folder.output()
    assert [attempt["resumed_step"] for attempt in verdict(folder)["attempts"]][1:] == [8]
