"""The job that a public program goes through (a kill, then SIGTERM and the same command), and its checks.

The truth is what drivers/recorder.py notes, in this job and in an undisturbed one under torchrun.
"""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

from tests.e2e.conftest import Job
from tests.stories.checker import check_nothing_left, check_resume_steps
from tests.stories.run import BIN, Fault, Run, read_records
from tests.stories.story import Story

DRIVERS = Path(__file__).with_name("drivers")


def prepare(folder, driver, packages):
    folder.mkdir()
    shutil.copy(driver, folder / "train.py")
    shutil.copy(DRIVERS / "recorder.py", folder)
    env = {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")}
    own = {"XDG_STATE_HOME": folder / "state", "HF_HOME": folder / "hub", "HF_HUB_OFFLINE": 1, "OMP_NUM_THREADS": 1}
    own["PYTHONPATH"] = os.pathsep.join(map(str, packages))
    return env | {name: str(value) for name, value in own.items()}


def _weights(record):
    """Step -> the digest of the weights after it."""
    return dict(zip(record.values("completed"), record.values("weights"), strict=True))


def launch(run, words):
    job = run.job
    with (job.folder / f"launch-{len(job.launches) + 1}.out").open("w") as out:
        options = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out, "start_new_session": True}
        run.commands[0] = subprocess.Popen([BIN / "zrun", *words], cwd=job.folder, env=job.env, **options)
    job.launches.append(run.commands[0])


def interrupt(folder, driver, packages, arguments="", *, kill, preempt, ranks=1, options=()):
    """Run and check the job, whose faults come before the updates of the steps `kill` and `preempt`.

    `options` are zrun's own. Return the run, and whether it ended with torchrun's weights.
    """
    words = ["--nproc-per-node", str(ranks), "train.py", *arguments.split()]
    env = prepare(folder / "reference", driver, packages)
    command = [BIN / "torchrun", "--standalone", *words]
    done = subprocess.run(command, cwd=folder / "reference", env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-5000:]
    reference = _weights(read_records(folder / "reference")[1, 0])
    assert len(set(reference.values())) == len(reference) > preempt, "the weights do not identify the step"

    run = Run(Job(folder / "job", prepare(folder / "job", driver, packages)), nodes=1, settings=[])
    try:
        run.tell("faults", {kill: "kill", preempt: "preempt"})
        launch(run, [*options, *words])
        run.until(f"step {preempt}", (run.job.folder / "suffered-preempt").exists)
        run.commands[0].terminate()
        run.tell("signalled", value=True)
        assert run.wait_for_exit() == {105}
        launch(run, [*options, *words])
        assert run.wait_for_exit() == {0}, "the job did not succeed"
        suffered = [(attempt, kind) for (attempt, _), one in run.records.items() for kind in one.values("fault")]
        run.faults += [Fault(at, kind, *((0, kill) if kind == "kill" else ())) for at, kind in suffered]
        return run, _check(run, reference)
    except BaseException as error:
        error.add_note("\n".join([str(folder), *run.console.splitlines()[-120:]]))
        raise
    finally:
        run.job.end()


def saved_sizes(job):
    """The size of each checkpoint that zrun has committed."""
    events = map(json.loads, (job.run_dir / "events.jsonl").read_text().splitlines())
    return [event["bytes"] for event in events if event.get("decision") == "checkpoint"]


def _check(run, reference):
    verdict = run.job.verdict
    trained = {attempt: _weights(record) for (attempt, rank), record in run.records.items() if rank == 0}
    assert [fault.kind for fault in run.faults] == ["kill", "preempt"]
    assert len(list(run.job.folder.glob("runs/*/verdict.json"))) == 1, "the same command began another run"
    assert trained[1].items() <= reference.items(), "the weights differed before any fault"
    assert [attempt for attempt, steps in trained.items() if 1 in steps] == [1], "the training started over"
    check_nothing_left(run)
    check_resume_steps(Story("trainer"), run)  # like that script, these programs tell zrun where they resume
    _check_verified(run, trained, reference)
    exact = max(trained[verdict["attempt"]].items()) == max(reference.items())
    if not exact:
        assert verdict["resume_risks"], "the weights differ from torchrun's, and zrun has not said so"
        assert "resume risk [" in run.console
    return exact


def _check_verified(run, trained, reference):
    """A verified attempt goes on like every other that had its weights, unless a later line takes the word back."""
    said = dict(re.findall(r"attempt (\d+)(?: resumed at|: .*, from) step \d+(.*)", run.console))
    for attempt in (int(attempt) for attempt, rest in said.items() if ", verified" in rest):
        steps = trained[attempt]
        resumed = min(steps) - 1
        start = next(trained[one][resumed] for one in range(attempt - 1, 0, -1) if resumed in trained.get(one, ()))
        for other in (reference, *(trained[one] for one in trained if one < attempt)):
            if other.get(resumed) == start:
                differing = [step for step in steps if other.get(step, steps[step]) != steps[step]]
                assert differing == [], f"attempt {attempt} was called verified"
