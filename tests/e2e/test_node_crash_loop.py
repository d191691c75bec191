"""A shim or agent that crashes in every attempt ends the job with its own error."""

import pytest

# The job's processes import this at startup.
SITECUSTOMIZE = """
import os, sys, time

def crash():
    sys.stderr.write("RuntimeError: injected crash\\n")
    sys.stderr.flush()
    os._exit(1)

def on_spawn(event, args):
    shim_forks = event == "os.fork" and "zrun.agent.shim.main" in sys.orig_argv
    if shim_forks and {spawning!r} == "torchrun" or event == "subprocess.Popen" and {spawning!r} in args[1]:
        if "agent" in sys.orig_argv:
            time.sleep(5)  # the supervisor itself gives up on an agent that never lives this long
        crash()

sys.addaudithook(on_spawn)
if {starting!r} in sys.orig_argv:
    crash()
"""


@pytest.mark.parametrize(
    ("starting", "spawning", "code"),
    [
        pytest.param("zrun.agent.shim.main", "nothing", "keeper-died", marks=pytest.mark.extended, id="keeper-start"),
        pytest.param("nothing", "torchrun", "keeper-died", marks=pytest.mark.long, id="keeper-spawn"),
        pytest.param("nothing", "zrun.agent.shim.main", "node", marks=pytest.mark.long, id="agent"),
    ],
)
def test_a_crash_loop_ends_with_its_cause(make_job, tmp_path, starting, spawning, code):
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE.format(starting=starting, spawning=spawning))
    job = make_job("train.py", env={"PYTHONPATH": str(tmp_path)})
    (job.folder / "train.py").touch()
    assert job.run() == 100, job.story()
    assert [incident["code"] for incident in job.verdict["incidents"]] == [code] * 5, job.story()
    assert "RuntimeError: injected crash" in job.output().rpartition("FAILED")[2]


@pytest.mark.long
def test_an_earlier_shims_error_is_not_given_as_the_cause(make_job, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(f"""
import os, pathlib, sys
if "zrun.agent.shim.main" in sys.orig_argv:
    crashed = pathlib.Path({str(tmp_path / "crashed")!r})
    if not crashed.exists():
        crashed.touch()
        print("RuntimeError: the first crash", file=sys.stderr, flush=True)
    os._exit(1)
""")
    job = make_job("train.py", env={"PYTHONPATH": str(tmp_path)})
    (job.folder / "train.py").touch()
    assert job.run() == 100, job.story()
    assert ["the first crash" in one["headline"] for one in job.verdict["incidents"]] == [True] + [False] * 4
