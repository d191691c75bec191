"""Settings that the job reads and writes back are compared with what it has last written."""

from pathlib import Path

import pytest
from tests.restart.edited_jobs import in_shell, job, make, use
from tests.worker.hooked import install

from zrun.formats.inputs import record
from zrun.restart.inputs.write_backs import MOST_WRITES

__all__ = ["install", "job"]

FILE = Path("settings.yaml")


def start(job, attempt=1, *arguments):
    """Return the function that the rank's watcher thread calls."""
    rank = job.start(attempt, FILE.name, *arguments)._rank
    use(FILE.name)
    return lambda: rank.poll(at_boundary=False)


def replace(text):
    Path("new.tmp").write_text(text)
    Path("new.tmp").replace(FILE)


@pytest.mark.parametrize("write", [FILE.write_text, replace])
def test_only_a_change_after_the_jobs_last_write_is_an_edit(job, write):
    for attempt in (1, 2):
        poll = start(job, attempt)
        for step in range(2):
            write("RATE = 1\n" + "STEP\n" * (2 * attempt + step))
            poll()
        job.steps.append(1)
    job.restarts(3)
    job.edit(FILE)
    job.stops("settings.yaml was edited", 4)


def test_a_kill_right_after_a_write_leaves_no_edit(job):
    poll = start(job)
    FILE.write_text("first")
    poll()
    FILE.write_text("the second")
    job.restarts()


@pytest.mark.parametrize("mode", ["w", "a", "r+"])
def test_nor_does_a_file_that_stays_open(job, mode):
    poll = start(job)
    with FILE.open(mode) as log:
        print("the first of two lines", file=log, flush=True)
        poll()
        print("second", file=log, flush=True)
    job.restarts()


def test_a_control_file_that_gets_its_defaults_is_no_input(job):
    poll = start(job)
    FILE.write_text("pause: false")
    poll()
    job.steps.append(1)
    use(FILE.name)
    job.edit(FILE)
    job.restarts()


def test_a_file_of_progress_is_not_followed_for_long(job):
    poll = start(job)
    for step in range(5 * MOST_WRITES):
        FILE.write_text("." * step)
        poll()
    job.restarts()
    entries = record.read_all(job.root / "run")
    events = [entry["event"] for entry in entries if entry.get("file", "").endswith(FILE.name)]
    events.remove(record.RESULT)  # which a later launch needs, once
    assert len(events) <= 2 * MOST_WRITES + 2


def test_a_file_that_the_job_has_made_is_no_settings_file(job):
    job.start()
    job.steps.append(1)
    in_shell("echo 1 > latest.txt")
    poll = start(job, 2, "latest.txt")
    use("latest.txt")
    Path("latest.txt").write_text("20")
    poll()
    job.edit("latest.txt")
    job.restarts(3)


@pytest.mark.parametrize(("arguments", "steps"), [([], []), ([], [1]), (["--results=sweep.json"], [1])])
def test_nor_is_one_that_the_jobs_of_a_sweep_share(job, arguments, steps):
    make("sweep.json")
    poll = start(job, 1, *arguments)
    use("sweep.json")
    job.steps += steps
    Path("sweep.json").write_text("this job")
    poll()
    job.edit("sweep.json", "this job, and the next")
    job.restarts()
