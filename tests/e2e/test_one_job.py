# ruff: noqa: F811 - the fixture is imported
"""A Python tool and its launches have one supervisor, coordinator, agent and dashboard. The ranks need no torch."""

import json
import os
import re
import signal
import subprocess
import urllib.request
from collections import Counter
from pathlib import Path

import psutil
import pytest
from tests.support.e2e.takeover import STAGE, folder  # noqa: F401

pytestmark = [pytest.mark.e2e, pytest.mark.cold, pytest.mark.timeout(600)]

LAUNCHES = "sys.exit(subprocess.call(['torchrun', 'stage.py', 'one']))"
INHERITED = """
import json, os, resource, sys
seen = [resource.getrlimit(resource.RLIMIT_NOFILE), os.umask(0), sorted(os.sched_getaffinity(0)), os.nice(0)]
seen += [os.environ.get(name) for name in ("CUDA_VISIBLE_DEVICES", "OF_THE_TOOL", "OF_THE_SHELL")]
json.dump(seen, open(sys.argv[1], "w"))
"""
CHANGES_ITSELF = """
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, (777, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
os.umask(0o027)
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
os.nice(2)
os.environ.update(CUDA_VISIBLE_DEVICES="5", OF_THE_TOOL="yes")
del os.environ["OF_THE_SHELL"]
sys.exit(subprocess.call(["torchrun", "inherited.py", sys.argv[1]]))
"""


def programs(folder):
    lines = [" ".join(psutil.Process(pid).cmdline()) for pid in folder.processes() if psutil.pid_exists(pid)]
    return Counter(
        name for line in lines for name in re.findall(r"\b(supervisor|coordinator|agent)(?:\.main /| --emb)", line)
    )


def run_of_tool(folder):
    (run,) = (path for path in folder.folder.glob("runs/*") if re.fullmatch(r"tool-\w{6}", path.name))
    return run


def run_of_launch(folder):
    (run,) = folder.folder.glob("runs/tool-stage-*")
    return run


def process_of(run, program):
    state = json.loads((run / "supervisor.json").read_text())
    return (state if program == "supervisor" else state[program])["pid"]


def ask(run, path):
    address = json.loads((run / "coordinator.json").read_text())["address"]
    headers = {"Authorization": f"Bearer {(run / 'token').read_text().strip()}"}
    with urllib.request.urlopen(urllib.request.Request(address + path, headers=headers), timeout=60) as answer:
        return json.load(answer)


def hold(folder, text=LAUNCHES, *options):
    folder.tool(text)
    folder.write("hold-one", "")
    command = folder.type(*options, "tool")
    folder.reaches("one")
    return command


def test_a_tool_is_one_job_to_its_user(folder):
    command = hold(folder)
    tool = run_of_tool(folder)
    launch = run_of_launch(folder).name
    assert programs(folder) == {"supervisor": 1, "coordinator": 1, "agent": 1}
    assert [row["job"] for row in json.loads(folder.zrun("ls", "--json").stdout)] == [launch]
    assert launch in folder.zrun("status", tool.name).stdout
    assert json.loads(folder.zrun("status", tool.name, "--json").stdout)["job"] == tool.name
    assert [row["job"] for row in ask(tool, "/api/jobs")["jobs"]] == [launch]
    assert ask(tool, f"/api/jobs/{launch}/page")["job"] == launch
    assert ask(tool, f"/api/jobs/{tool.name}")["job"] == tool.name

    command.terminate()
    assert folder.finish() == 105
    assert folder.output().count("dashboard: ") == 1
    assert len([line for line in folder.output().splitlines() if line.startswith("zrun") and "SIGTERM" in line]) == 1

    (folder.folder / "hold-one").unlink()
    assert folder.zrun("status", tool.name).stdout.startswith(f"{launch}  PREEMPTED")
    assert "was preempted" in folder.ends("tool")
    assert [path.name for path in folder.folder.glob("runs/*")] == [launch]


@pytest.mark.long
@pytest.mark.parametrize("words", [["tool"], ["torchrun", "stage.py", "one"], ["python", "stage.py", "one"]])
def test_a_healthy_job_prints_its_start_and_its_end(folder, words):
    folder.tool(LAUNCHES)
    folder.ends(*words)
    first, *others, last = folder.output().splitlines()
    assert re.search("a new run in .*; dashboard: http", first)
    assert ["taking over the launch" in line for line in others] == ([True] if words == ["tool"] else [])
    assert " SUCCEEDED: " in last


@pytest.mark.long
def test_the_ranks_inherit_from_the_tool_as_under_torchrun(folder):
    folder.write("inherited.py", INHERITED)
    folder.tool(CHANGES_ITSELF)
    folder.env["OF_THE_SHELL"] = "yes"
    subprocess.run(["tool", "bare"], cwd=folder.folder, env=folder.env, check=True)
    assert folder.ends("tool", "behind").count("dashboard: ") == 1
    assert (folder.folder / "behind").read_text() == (folder.folder / "bare").read_text()


@pytest.mark.long
@pytest.mark.parametrize("program", ["coordinator", "supervisor"])
def test_the_launch_goes_on_when_a_shared_process_dies(folder, program):
    hold(folder)
    before = process_of(run_of_tool(folder), program)
    os.kill(before, signal.SIGKILL)
    folder.until("a replacement", lambda: process_of(run_of_tool(folder), program) not in (0, before), 60)
    (folder.folder / "hold-one").unlink()
    assert folder.finish() == 0, folder.output()
    assert folder.stages == ["one"]
    assert json.loads((run_of_launch(folder) / "verdict.json").read_text())["state"] == "SUCCEEDED"


@pytest.mark.long
@pytest.mark.parametrize("options", [[], ["--fresh"]])
def test_the_command_continues_its_launches_when_the_agent_dies(folder, options):
    folder.write("first.py", STAGE)
    hold(folder, f"subprocess.check_call(['torchrun', 'first.py', 'zero'])\n{LAUNCHES}", *options)
    launch = run_of_launch(folder)
    os.kill(process_of(launch, "agent"), signal.SIGKILL)
    folder.reaches("one", 2)
    (folder.folder / "hold-one").unlink()
    assert folder.finish() == 0, folder.output()
    assert folder.stages == ["zero", "one", "one"]
    assert run_of_launch(folder) == launch


@pytest.mark.long
def test_a_rank_or_a_shim_that_dies_restarts_only_the_launch(folder):
    hold(folder, f"print('tool', file=open('stages', 'a'), flush=True)\n{LAUNCHES}", "--max-restarts", "3")
    for count, pattern in enumerate([r"zrun\.worker", r"shim\.main --job tool-stage"], 2):
        takeover = psutil.Process(process_of(run_of_launch(folder), "supervisor"))
        found = [one for one in takeover.children(recursive=True) if re.search(pattern, " ".join(one.cmdline()))]
        min(found, key=psutil.Process.create_time).kill()
        folder.reaches("one", count)
    (folder.folder / "hold-one").unlink()
    assert folder.finish() == 0, folder.output()
    assert folder.stages == ["tool", "one", "one", "one"]


@pytest.mark.long
def test_launches_side_by_side_are_served_together(folder):
    both = "[subprocess.Popen(['torchrun', '--standalone', 'stage.py', name]) for name in ('one', 'two')]"
    folder.write("hold-two", "")
    hold(folder, f"sys.exit(sum(launch.wait() for launch in {both}))")
    folder.reaches("two")
    assert programs(folder) == {"supervisor": 1, "coordinator": 1, "agent": 1}
    for name in ("one", "two"):
        (folder.folder / f"hold-{name}").unlink()
    assert folder.finish() == 0, folder.output()
    assert folder.output().count("SUCCEEDED") == 2


@pytest.mark.long
def test_a_sweep_leaves_no_threads_or_descriptors_in_the_shared_processes(folder):
    names = [f"member{number}" for number in range(6)]
    for name in (names[1], names[-1]):
        folder.write(f"hold-{name}", "")
    folder.tool(f"for name in {names}: subprocess.check_call(['torchrun', 'stage.py', name])")
    folder.type("tool")
    held = []
    for name in (names[1], names[-1]):
        folder.reaches(name)
        shared = [psutil.Process(process_of(run_of_tool(folder), program)) for program in ("coordinator", "agent")]
        held.append([count for process in shared for count in (process.num_threads(), process.num_fds())])
        Path(folder.folder, f"hold-{name}").unlink()
    assert folder.finish() == 0, folder.output()
    assert all(late < early + 4 for early, late in zip(*held, strict=True)), held  # four launches lie between
