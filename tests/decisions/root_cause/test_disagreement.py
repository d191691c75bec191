"""An early exit, different collectives and different sizes get one verdict. A rank's own error does not."""

from dataclasses import replace

import pytest
from msgspec import structs
from tests.decisions.playbook import After, ended, fails, goes_on, heard, killed, raised, running, spec_of, suspects
from tests.support.cli.views import render
from tests.support.decisions.heartbeats import row

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.group_position import GroupPosition, positions_in
from zrun.core.ipc.heartbeat_reader import CollectiveRecord
from zrun.core.ipc.rows import RowFlag
from zrun.decisions.events import RankPath, RollCalled
from zrun.decisions.hang.collective_names import find_modules
from zrun.decisions.hang.mismatches import describe_mismatch
from zrun.decisions.hang.paths import find_paths
from zrun.decisions.root_cause.disagreement import list_paths
from zrun.spec.job import Restart
from zrun.wire.report import Doing, JobReport

GATHER = "all_gather_into_tensor"
EXIT = Failure(1, "a", FailureKind.EARLY, 1.0, exit_code=0, step=60, completed_step=60, phase="done")
LOST_PEER = raised(0, "RuntimeError", at=1.5, message="gloo: Connection closed by peer", collective="barrier #61")
SIZES = RollCalled(
    1,
    ["different sizes"],
    [RankPath((0, 2), "step", 61, GATHER, 64, "vision"), RankPath((1,), "step", 61, GATHER, 32, "text")],
)
TORCH = "/env/site-packages/torch"


def ended_by_zrun(rank, where):
    return Failure(rank, "a", FailureKind.ENDED_BY_US, 2.0, where=where)


def traceback_through(*files):
    return "".join(f'  File "{file}", line 10, in forward\n    call()\n' for file in files)


def fail_once(roll, *failures):
    play = running(structs.replace(spec_of(), restart=Restart(policy="never")))
    return play.given(ended("a", 1, *failures), roll, heard("a", "failed", 1), After(1), heard("a", "idle", 1))


def test_no_view_calls_an_early_exit_a_crash(capsys):
    play = fails(running(), 1, EXIT, LOST_PEER, step=60)
    views = render(fails(goes_on(play, 2), 2, EXIT, LOST_PEER, step=60), capsys)

    assert views["verdict"].splitlines()[:4] == [
        f"{play.job.job} FAILED: the ranks took different paths",
        "  decided   deterministic: the same failure twice without progress in between",
        "  where     rank 0 in barrier at train.py:10 (phase step, step 61)",
        "            rank 1 exited with code 0 (step 60)",
    ]
    assert "make all ranks call the same collectives" in views["verdict"]
    assert "rank-1" not in views["verdict"]
    for name in ("console", "status", "incidents", "top", "events", "verdict"):
        assert "rank 0 in barrier at train.py:10" in views[name], name
        assert "crash" not in views[name], name


def test_an_abort_for_different_sizes_shows_each_line_and_module():
    abort = killed(1, signal="SIGABRT", where="model.py:9", last_lines=["terminate called", "  what():  enforce fail"])
    play = fail_once(SIZES, abort, ended_by_zrun(0, "model.py:8"), ended_by_zrun(2, "model.py:8"))
    [incident] = play.job.incidents
    assert list_paths(incident.verdict.paths) == [
        f"ranks 0, 2 in {GATHER} of 64 bytes for module vision at model.py:8 (phase step, step 61)",
        f"rank 1 in {GATHER} of 32 bytes for module text at model.py:9 (phase step, step 61)",
    ]
    assert "sharded module" in incident.hint


@pytest.mark.parametrize("failure", [raised(1), raised(1, "EOFError"), killed(1), killed(1, signal="SIGTERM")])
def test_a_ranks_own_failure_stays_the_cause(failure):
    [incident] = fail_once(SIZES, failure, LOST_PEER).job.incidents
    assert (incident.verdict.paths, incident.headline) == ((), failure.headline())


@pytest.mark.parametrize("awaited", ["all_reduce", None])
def test_an_error_of_ddp_counts_only_while_a_peer_waits(awaited):
    error = raised(1, "RuntimeError", traceback=traceback_through("train.py", f"{TORCH}/nn/parallel/distributed.py"))
    roll = RollCalled(1, [], [RankPath((0,), "step", 60, awaited), RankPath((1,), "step", 61)])
    [incident] = fail_once(roll, error).job.incidents
    assert bool(incident.verdict.paths) == ("find_unused_parameters" in incident.hint) == bool(awaited)


def test_the_verdict_keeps_an_error_that_a_rank_has_caught(capsys):
    skipper = replace(ended_by_zrun(1, "train.py:5"), noticed="had caught OutOfMemoryError (train.py:7)")
    verdict = render(fail_once(SIZES, LOST_PEER, skipper), capsys)["verdict"]
    assert "different paths" in verdict
    assert "rank 1 had caught OutOfMemoryError" in verdict


def test_an_exit_on_another_node_explains_a_lost_peer():
    roll = RollCalled(1, [], [RankPath((0,), "step", 61, "barrier"), RankPath((1,), step=60, exited=True)], "b")
    [incident] = running(spec_of(2), "ab").given(ended("a", 1, LOST_PEER), roll).job.incidents
    assert (incident.verdict.rank, incident.verdict.node) == (1, "b")
    assert incident.headline.endswith("at train.py:10 (phase step, step 61); rank 1 exited with code 0 (step 60)")


def test_an_observed_job_reports_the_groups():
    stall = structs.replace(suspects(1, provable=True), kind="mismatched", paths=SIZES.paths)
    job = running(spec_of(observe=True)).given(stall).job
    assert job.reason.startswith("suspected hang: the ranks took different paths: ranks 0, 2 in ")


def test_a_short_list_keeps_every_side():
    waiting = [RankPath((rank,), "step", 5, "all_reduce", where=f"model.py:{rank}") for rank in range(7)]
    assert list_paths([*waiting, RankPath((7,), exited=True)])[3:] == [
        "rank 7 exited with code 0",
        "ranks 3-6 elsewhere",
    ]


def test_a_device_that_is_ahead_names_the_module_at_which_the_sizes_differ():
    behind = GroupPosition(7, 5, GATHER, 32, is_inside_collective=False, on_device=True, same_op_from_sequence=1)
    ahead = replace(behind, sequence=6, earlier_bytes=(64,))
    names = {1: "vision", 2: "text"}

    def record(sequence, module):
        return CollectiveRecord(sequence, GATHER, 7, 0, 1.0, 1.0, 3, sequence, module=module)

    modules = {
        "0": find_modules([ahead], [record(5, 1), record(6, 2)], names),
        "1": find_modules([behind], [record(5, 2)], names),
    }
    rows = {rank: replace(row(rank, 3), flags=RowFlag.ALIVE | RowFlag.DEVICE_STALLED) for rank in range(2)}
    paths = find_paths(rows, {0: [ahead], 1: [behind]}, [JobReport(Doing.RUNNING, 1, 1, sharded_modules=modules)])
    assert [(path.bytes, path.module) for path in paths] == [(64, "vision"), (32, "text")]


@pytest.mark.parametrize("peer_bytes", [32, 64])
def test_a_host_that_got_through_the_mismatched_collective_is_compared_at_that_one(peer_bytes):
    def gather(sequence, size, module, left_at=0.0):
        return CollectiveRecord(sequence, GATHER, 7, size, 1.0, left_at, 3, sequence, module=module)

    rings = {0: [gather(98, 64, 1, left_at=2.0), gather(99, 32, 2)], 1: [gather(98, peer_bytes, 2)]}
    standings = {rank: list(positions_in(ring, [7]).values()) for rank, ring in rings.items()}
    if peer_bytes == 64:
        assert describe_mismatch(standings) == ()
        return

    names = {1: "vision", 2: "text"}
    modules = {str(rank): find_modules(standings[rank], ring, names) for rank, ring in rings.items()}
    rows = {rank: replace(row(rank, 3), flags=RowFlag.ERROR_REPORT) for rank in rings}
    paths = find_paths(rows, standings, [JobReport(Doing.RUNNING, 1, 1, sharded_modules=modules)])
    assert describe_mismatch(standings) == (f"different sizes in {GATHER} #98: rank 0 64 bytes; rank 1 32 bytes",)
    assert [(path.bytes, path.module, path.ran_ahead) for path in paths] == [(64, "vision", True), (32, "text", False)]
