"""The nodes get their snapshot to disk without ranks and coordinator, whichever file operation of a writer fails."""

import contextlib
import os
import random
import re
from pathlib import Path

import pytest
from tests.storage_faults.attempts import Plan, Point, prepared_process
from tests.storage_faults.nodes import NEWEST_STEP, Allocation

from zrun.core.ipc.snapshots import list_snapshot_files
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.verify import verify

pytestmark = [pytest.mark.system("gcc"), pytest.mark.extended]

ALL = dict.fromkeys(range(3), (0, 1, 2))
FIRST_LOST = {1: (1, 2), 2: (1, 2)}
ONE_WRITER = {1: (1, 2)}
EFFECTS = {"eio": "rcs", "enospc": "s", "kill": "cs"}
KILLED_AT_COMMIT = Point("kill", "linkat", "*/manifest.json", 1, rank=1)


@pytest.fixture(scope="module")
def prepared(tmp_path_factory):
    with prepared_process(tmp_path_factory.mktemp("session"), "session") as process:
        yield process


@pytest.fixture
def unmirrored(prepared, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Allocation(prepared, tmp_path, stack)


@pytest.fixture
def allocation(unmirrored):
    unmirrored.mirror()
    return unmirrored


def saved_steps(allocation):
    """Whatever is visible must be whole."""
    checkpoints = scan(allocation.checkpoints)
    for checkpoint in checkpoints:
        assert (checkpoint.state, verify(checkpoint.path).problems) == ("complete", [])
    return [checkpoint.step for checkpoint in checkpoints]


@pytest.mark.parametrize(
    ("views", "ranks"),
    [pytest.param(ALL, {0: {0}, 1: {1}, 2: {2}}, marks=pytest.mark.long), (FIRST_LOST, {1: {0, 1}, 2: {2}})],
)
def test_each_node_writes_its_own_part_and_its_lost_neighbours(allocation, views, ranks):
    writes = allocation.write(views)
    assert {node: write.ranks for node, write in writes.items()} == ranks
    assert {write.result["step"] for write in writes.values()} == {NEWEST_STEP}
    assert saved_steps(allocation) == [NEWEST_STEP, 0]
    assert allocation.resume() == NEWEST_STEP


def test_another_node_takes_over_from_a_writer_that_dies(allocation):
    writes = allocation.write(FIRST_LOST, Point("kill", "write", "*.safetensors", 2, rank=1))
    assert (writes[1].result, writes[2].ranks) == (None, {0, 1, 2})
    assert len(list((allocation.checkpoints / "step-000005").iterdir())) == 4
    assert allocation.resume() == NEWEST_STEP


def test_the_next_attempt_commits_parts_that_are_all_there(allocation):
    allocation.write(ONE_WRITER, KILLED_AT_COMMIT)
    assert saved_steps(allocation) == [0]
    assert allocation.resume() == NEWEST_STEP


@pytest.mark.parametrize("behind", [0, 2])
@pytest.mark.long
def test_nodes_with_different_newest_snapshots_write_the_one_that_is_complete(unmirrored, behind):
    unmirrored.nodes[behind].unseal(NEWEST_STEP)
    unmirrored.mirror()
    unmirrored.write(FIRST_LOST if behind == 0 else ALL)
    assert saved_steps(unmirrored) == [NEWEST_STEP - 1, 0]
    assert unmirrored.resume() == NEWEST_STEP - 1


@pytest.mark.long
def test_writers_that_choose_different_snapshots_do_not_wait_for_each_other(unmirrored):
    """The first node has sealed a snapshot that is not mirrored yet, and only one of the others still reaches it."""
    slots = {}
    for path in list_snapshot_files(unmirrored.nodes[0].memory)[0].values():
        slots[Path(path)] = Path(path).read_bytes()
    unmirrored.nodes[0].unseal(NEWEST_STEP)
    unmirrored.mirror()
    for path, content in slots.items():
        path.write_bytes(content)

    unmirrored.write({1: (1, 2), 2: (0, 1, 2)})
    assert saved_steps(unmirrored)[0] == NEWEST_STEP
    assert unmirrored.resume() == NEWEST_STEP


@pytest.mark.long
def test_a_first_node_that_is_only_cut_off_writes_beside_the_others(allocation):
    writes = allocation.write(FIRST_LOST | {0: (0, 1, 2)})
    assert not any("error" in write.result for write in writes.values())
    assert saved_steps(allocation) == [NEWEST_STEP, 0]
    assert allocation.resume() == NEWEST_STEP


def test_a_first_node_that_comes_back_after_the_next_attempt_has_begun_is_fenced(allocation):
    assert allocation.resume(last_step=2) == 0
    before = sorted(allocation.checkpoints.rglob("*"))
    (write,) = allocation.write({0: (0, 1, 2)}).values()
    assert "attempt 1 is not the newest" in write.result["error"]
    assert sorted(allocation.checkpoints.rglob("*")) == before


@pytest.mark.long
def test_a_replacement_that_arrives_after_the_write_still_restores_from_memory(allocation):
    allocation.write(FIRST_LOST)
    for slots in list_snapshot_files(allocation.nodes[0].memory).values():
        for path in slots.values():
            os.truncate(path, 0)

    allocation.has_memory = True
    attempt = allocation.attempt(Plan(dies_in=NEWEST_STEP + 2))
    assert {(event["resumed_step"], event["tier"]) for event in attempt.events_of("session")} == {(NEWEST_STEP, "peer")}


def list_points(allocation):
    """Each kind of call on each file that a lone writer makes: its first, and its last."""
    counts = {}
    for operation in allocation.write(ONE_WRITER)[1].operations:
        pattern = re.sub(r"(?<=\.)[0-9a-f]{8}\b", "?" * 8, operation.path)
        counts.setdefault((operation.function, pattern), []).append(operation.effect)

    points = set()
    for (function, pattern), effects in counts.items():
        for call in {1, len(effects)}:
            faults = [fault for fault, wanted in EFFECTS.items() if effects[call - 1] in wanted]
            points.update(Point(fault, function, pattern, call, rank=1) for fault in faults)
    return sorted(points)


def check_point(allocation, views, point, resumes):
    """Return whether the fault was injected. `resumes` has the outcome for each set of files that was tried."""
    allocation.reset_storage()
    writes = allocation.write(views, point)
    output = f"{point}\n" + "\n".join(write.output for write in writes.values())
    assert "Traceback" not in output

    steps = saved_steps(allocation)
    reported = {write.result.get("step") for write in writes.values() if write.result}
    assert reported - {None} <= set(steps), output
    if len(views) > 1 or point.fault == "eio":
        assert steps == [NEWEST_STEP, 0], output
        assert NEWEST_STEP in reported, output

    paths = list(allocation.checkpoints.glob("step-000005*/*"))
    has_all_parts = sum(path.match("rank-*.json") for path in paths) == 3
    names = tuple(sorted(re.sub(r"[0-9a-f]{8,}", "", f"{path.parent.name}/{path.name}") for path in paths))
    if names not in resumes:
        resumes[names] = allocation.resume()
        assert not list(allocation.checkpoints.glob("*.tmp")), output
    assert resumes[names] == (NEWEST_STEP if has_all_parts else steps[0]), output
    return any(operation.outcome != "ok" for operation in writes[1].operations)


def test_a_sample(allocation):
    resumes = {}
    for point in random.Random(0).sample(list_points(allocation), 3):
        assert check_point(allocation, ONE_WRITER, point, resumes), point


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("views", [ONE_WRITER, FIRST_LOST], ids=["one-writer", "two-writers"])
def test_every_point(allocation, views):
    points = list_points(allocation)
    resumes = {}
    missed = [point for point in points if not check_point(allocation, views, point, resumes)]
    print(f"{len(points)} points, {len(missed)} not reached, {len(resumes)} resumes")

    # With two writers, the other one makes some of the calls.
    assert len(missed) <= (len(points) // 2 if len(views) > 1 else 0), missed
