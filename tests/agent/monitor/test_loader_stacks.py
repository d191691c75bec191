"""The stacks of real loader workers, however they are started and wherever they are stuck."""

import asyncio
import subprocess
import sys

import pytest
from tests.worker.stage import until

from zrun.agent.monitor import loader_stacks
from zrun.core.diagnosis.user_code import UserCode
from zrun.core.host import procfs, syscalls
from zrun.state.loaders import worker_reports

QUEUES = "/usr/lib/python3.11/multiprocessing/queues.py"

SCRIPT = """
import ctypes, multiprocessing, pathlib, signal, sys, threading

def read_sample(how):
    lock = threading.Lock()
    lock.acquire()
    if how == "no-handlers":
        signal.signal(signal.SIGRTMIN + 5, signal.SIG_DFL)
    pathlib.Path("reading").touch()
    while True: lock.acquire() if how == "lock" else how == "spin" or ctypes.PyDLL(None).sleep(300)  # STUCK

def _worker_loop(tasks):
    read_sample(tasks.get())

if __name__ == "__main__":
    from zrun.core.hooks import patches
    from zrun.watch.rank import loader_dumps, stack_dumps

    stack_dumps.StackDumper(pathlib.Path("rank.stacks"))
    loader_dumps.install(patches.acquire("loader-stacks"), None)
    context = multiprocessing.get_context(sys.argv[1])
    tasks = context.Queue()
    for _ in range(3):
        context.Process(target=_worker_loop, args=(tasks,), daemon=True).start()
    context.Process(target=signal.pause, daemon=True).start()
    tasks.put(sys.argv[2])
    sys.stdin.read()
    print(len(multiprocessing.active_children()))
"""
STUCK = next(number for number, line in enumerate(SCRIPT.splitlines(), 1) if line.endswith("# STUCK"))


async def without_py_spy(_pid):
    return ""


@pytest.mark.parametrize(
    ("method", "how"),
    [("fork", "lock"), ("spawn", "lock"), ("forkserver", "spin"), ("fork", "gil"), ("fork", "no-handlers")],
)
def test_a_stuck_worker_shows_its_line_and_every_worker_survives(tmp_path, method, how):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    command = [sys.executable, str(script), method, how]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    rank = subprocess.Popen(command, cwd=tmp_path, text=True, start_new_session=True, **pipes)
    # Without its handler, a worker that holds the GIL must be left alone.
    expected = None if how == "no-handlers" else (str(script), STUCK)

    def settled():
        stacks = asyncio.run(loader_stacks.stacks_of_workers(rank.pid, without_py_spy))
        # A worker answers before it has reached its loop, and is then rightly shown as busy.
        waiting = sum(" in get\n" in stack for stack in stacks)
        found = len(stacks), waiting, loader_stacks.busy_line(stacks, UserCode())
        return found == (3 if expected else 2, 2, expected) and stacks

    try:
        until("a worker that reads", (tmp_path / "reading").exists)
        text = loader_stacks.format_workers(until("the stacks", settled))
        assert "2 loader workers idle" in text
        assert ("1 loader worker " in text and "in read_sample" in text) is bool(expected)
        assert "<module>" not in text, "the frames of the rank that forked it"
        assert not (tmp_path / "rank.stacks").read_text()
        assert len(procfs.descendants(rank.pid)) >= 4
        assert rank.communicate(timeout=60)[0] == "4\n"
    finally:
        syscalls.kill_group(rank.pid)
        rank.stdin.close()
        rank.stdout.close()
        rank.wait()


def test_a_worker_that_is_stuck_in_a_library_shows_the_librarys_line():
    stack = (
        '  File "/env/site-packages/av/video.py", line 7 in decode\n'
        '  File "/env/site-packages/torch/utils/data/_utils/worker.py", line 358 in _worker_loop\n'
    )
    assert loader_stacks.busy_line([stack], UserCode()) == ("/env/site-packages/av/video.py", 7)


@pytest.mark.parametrize("frame", ['  File "{0}", line 7 in {1}\n', "    {1} ({0}:7)\n"], ids=["dump", "py-spy"])
@pytest.mark.parametrize(
    "stuck_in",
    [
        [("/job/data.py", "__getitem__"), ("/env/site-packages/torch/utils/data/_utils/fetch.py", "fetch")],
        [(QUEUES, "get"), ("/job/data.py", "get"), ("/env/site-packages/torch/utils/data/_utils/fetch.py", "fetch")],
        [("/job/data.py", "state_dict"), (worker_reports.__file__, "_guarded"), (worker_reports.__file__, "get")],
    ],
    ids=["a sample", "the dataset's own queue", "a state that zrun asked for"],
)
def test_workers_that_wait_through_zruns_queue_do_not_outvote_a_stuck_one(frame, stuck_in):
    def stack(calls):
        loop = ("/env/site-packages/torch/utils/data/_utils/worker.py", "_worker_loop")
        return "".join(frame.format(*call) for call in [*calls, loop])

    idle = [("/usr/lib/python3.11/selectors.py", "select"), (QUEUES, "get"), (worker_reports.__file__, "get")]
    stacks = [stack(idle), stack(idle), stack(idle), stack(stuck_in)]
    assert loader_stacks.busy_line(stacks, UserCode()) == ("/job/data.py", 7)
    assert "3 loader workers idle" in loader_stacks.format_workers(stacks)
