"""A restarted coordinator sends no orders and writes no files for finished jobs."""

import shutil
from pathlib import Path
from typing import Any

import pytest


def finish(served: Any, kit: Any, one: Any, folder: Path) -> str:
    """A job that has ended well; its node has not let go of it yet."""
    job = str(served.submit(kit.spec(folder.name.partition("-")[0]), folder))
    one.report()
    one.order(job, lambda o: o.run is not None)
    running = {"attempt": 1, "seen": 1, "resumed_step": 0}
    one.report(job, doing=kit.Doing.RUNNING, **running, rows=kit.rows(3))
    done = kit.rows(9, flags=kit.RowFlag.FINISHED, phase=kit.Phase.DONE)
    one.report(job, doing=kit.Doing.FINISHED, **running, rows=done)
    one.order(job, lambda o: o.release)
    return job


def test_a_restart_orders_nothing_for_them_and_leaves_their_folders_alone(
    serve: Any, agent: Any, kit: Any, tmp_path: Path
) -> None:
    served = serve()
    one = agent(served)
    kept, removed = tmp_path / "kept-000001", tmp_path / "removed-000002"
    for folder in (kept, removed):
        del one.jobs[finish(served, kit, one, folder)]
        one.report()
    kit.eventually((removed / "verdict.json").exists, "the verdict")
    served.kill()
    shutil.rmtree(removed)
    before = {path: path.read_bytes() for path in kept.rglob("*") if path.is_file()}
    served.start()
    again = agent(served)
    again.serial, again.obeyed = one.serial, one.obeyed
    running = str(served.submit(kit.spec("next"), tmp_path / "next-000003"))
    again.report()
    again.order(running, lambda o: o.run is not None)
    told = {job for message in again.heard if isinstance(message, kit.Order) for job in message.jobs}
    assert told == {running}
    assert not removed.exists()
    assert {path: path.read_bytes() for path in kept.rglob("*") if path.is_file()} == before
    assert "cannot be written" not in served.log()
    assert {job["state"] for job in served.get("/api/jobs")["jobs"]} >= {"SUCCEEDED"}


@pytest.mark.long
@pytest.mark.parametrize("doing", ["STOPPING", "IDLE"])
def test_a_node_that_still_holds_a_finished_job_gets_the_release_again(
    serve: Any, agent: Any, kit: Any, tmp_path: Path, doing: str
) -> None:
    served = serve()
    one = agent(served)
    job = finish(served, kit, one, tmp_path / "toy-000001")
    served.kill()
    served.start()
    again = agent(served)
    again.serial, again.obeyed = one.serial, one.obeyed
    again.report(job, doing=kit.Doing[doing], attempt=1, seen=1)
    assert again.order(job, lambda o: o.release).why
