"""Runs each row of the table as a user's job: cold, on a tiny real architecture, and on the null GPU."""

import json

import pytest
from tests.combinations.checks import CHECKS, EVENT_STEP, Outcome, read_console
from tests.combinations.reference import prepare, reference_of
from tests.combinations.starts import choose_start
from tests.combinations.table import rows
from tests.null_gpu.conftest import null_gpu_env, torch_version  # noqa: F401 - fixtures
from tests.stories.run import read_records


def parameters():
    for row in rows():
        marks = [pytest.mark.system("root", "slurmctld")] if row.start in ("slurm", "tasks") else []
        yield pytest.param(row, id=row.name, marks=marks)


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.timeout(900)
@pytest.mark.parametrize("row", list(parameters()))
def test_row(row, null_gpu_env, tmp_path_factory):  # noqa: F811
    gpu_variables = null_gpu_env(compute=True)
    home = tmp_path_factory.mktemp("row")  # a short name, because Slurm's sockets lie below it
    (home / "reference").symlink_to(reference_of(row, gpu_variables))

    folder = home / "job"
    folder.mkdir()
    start = choose_start(row)(row, folder, prepare(row, folder, gpu_variables))
    try:
        play(start)
    finally:
        start.end()
        print(f"The job in {folder} has printed:\n{read_console(start.job)}")

    judge(Outcome(row, start.job, home / "reference"))


def play(start):
    job = start.job
    (job.folder / ".hold").touch()
    start.begin()
    job.until("the step of the event", lambda: is_held(job))
    promise = job.until("a resume point", lambda: read_promise(start.row, job), within_s=5)
    (job.folder / ".promise").write_text(json.dumps(promise))

    match start.row.event:
        case "kill" | "hang":
            start.order(start.row.event)
        case "term":
            start.terminate_all()
        case "node":
            start.lose_node()
        case "resize":
            start.resize()

    assert job.finish() == 0
    job.until("the end of every command", lambda: None not in [launch.poll() for launch in job.launches])
    assert job.marked() == [], "ranks or their workers are left"


def is_held(job):
    assert [launch.poll() for launch in job.launches] == [None] * len(job.launches), "the command has ended"
    return any(record.values("held") for record in read_records(job.folder).values())


def read_promise(row, job):
    """Return the resume point, once the status shows the held step and something to resume from."""
    status = job.status()
    steps = [rank["step"] for node in status.get("nodes", []) for rank in node["ranks"]]
    if steps != [EVENT_STEP] * 2:
        return None

    promise = status["resume_point"]
    if row.source == "regular":
        promise = job.verdict["resume_point"]  # which counts on no snapshot
    if promise and promise["step"]:
        return promise
    return None


def judge(outcome):
    """Make every check. A row is too slow to stop at its first failure."""
    failures = []
    for check in CHECKS:
        try:
            check(outcome)
        except AssertionError as error:
            failures.append(f"{check.__name__}: {error}")

    if failures:
        pytest.fail("\n\n".join(failures), pytrace=False)
