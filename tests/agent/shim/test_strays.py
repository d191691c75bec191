"""A real shim leaves a successful script's processes running, until it hears that the job goes on or has failed."""

import os

import pytest
from tests.support.agent.shim import living, play

from zrun.agent.shim.child_watch import kill
from zrun.core.host import procfs

SCRIPT = """
import os, subprocess, sys, time

def start(name, thread_name="", has_worker=False):
    if os.fork():
        return
    if has_worker:
        start("worker-of-stray", "pt_data_worker")
    if thread_name:
        with open("/proc/self/comm", "w") as file:
            file.write(thread_name)
    os.symlink(str(os.getpid()), name)
    time.sleep(600)

start("stray", has_worker=True)
start("worker", "pt_data_worker")
start("store", "zrun-store")
while not all(map(os.path.islink, ("stray", "worker-of-stray", "worker", "store"))):
    time.sleep(0.01)
print("begun", flush=True)
"""
HELPER = """
import subprocess, sys
subprocess.Popen([sys.executable, "-c", "from multiprocessing.resource_tracker import main; import time; time.sleep(600)"])
print("begun", flush=True)
"""


async def succeed(one, script):
    """Return the processes that the script has left, after a kill that spares the strays."""
    await one.start()
    await one.run(script)
    await one.until(lambda: one.message("exited"))
    family = one.family()
    one.link.kill(1, late_log=os.devnull)
    assert (await one.until(lambda: one.message("swept")))["left"] == []
    return family


@pytest.mark.parametrize("options", [[], ["--no-cgroup"]], ids=["cgroup", "no-cgroup"])
def test_strays_outlive_the_shim_and_its_successor(tmp_path, options):
    async def story(one):
        one.more = options
        family = await succeed(one, SCRIPT)
        try:
            await one.start_again()
            await one.link.close()
            names = ("stray", "worker-of-stray")
            assert {proc.pid for proc in living(family)} == {int(str((tmp_path / name).readlink())) for name in names}
            assert not [proc for proc in living(family) if one.job.encode() in procfs.read_proc(proc.pid, "cgroup")]
        finally:
            kill(family)

    play(tmp_path, story)


@pytest.mark.parametrize("next_request", ["kill", "attempt"])
def test_strays_end_if_the_job_has_not_succeeded_after_all(tmp_path, next_request):
    async def story(one):
        family = await succeed(one, SCRIPT)
        assert living(family)
        if next_request == "kill":
            await one.kill()
        else:
            one.link.relay_output(tmp_path, 2, [0])
        await one.until(lambda: not living(family))

    play(tmp_path, story)


def test_a_helper_that_serves_nobody_ends(tmp_path):
    async def story(one):
        family = await succeed(one, HELPER)
        assert len(family) == 1
        assert living(family) == set()

    play(tmp_path, story)


@pytest.mark.parametrize(("code", "is_named"), [("from multiprocessing.forkserver import main", False), ("pass", True)])
def test_the_script_is_not_blamed_for_a_helper_that_is_slow_to_exit(tmp_path, code, is_named):
    async def story(one):
        await one.start()
        await one.run(HELPER.replace("from multiprocessing.resource_tracker import main", code))
        await one.until(lambda: one.message("exited"))
        family = one.family()
        one.link.kill(1, name_strays=True)
        assert len((await one.until(lambda: one.message("swept")))["strays"]) == is_named
        assert living(family) == set()

    play(tmp_path, story)
