"""The script's own saves: a preemption may wait for the next one, and the verdict and the status name the last."""

import pytest
from tests.machine.job.test_hardware import XID, with_spares
from tests.machine.playbook import After, asks, committed, heard, running, spec_of, verified

from zrun.machine.events import ScriptSaved
from zrun.machine.job.script_saves import script_checkpoint
from zrun.wire.report import ScriptSave


def saved(step, next_s=0.0, *, obeys=False):
    return ScriptSaved(1, ScriptSave(step, f"/out/step-{step}", obeys, next_s))


def holds(play):
    return [node.order.ending.hold_s for node in play.job.nodes.values()]


def test_a_preemption_waits_on_all_nodes_until_the_next_save():
    play = running(spec_of(nodes=2), "ab").given(saved(20, 40.0), After(10), asks("preempt"))
    assert holds(play) == [pytest.approx(42.0, abs=0.1)] * 2
    assert "SIGTERM waits up to 42 s for the script's next save" in play.job.reason
    assert holds(play.given(asks("preempt", 500.0))) == [pytest.approx(42.0, abs=0.1)] * 2
    assert holds(play.given(saved(40, 40.0))) == [0, 0]
    play.done()


@pytest.mark.parametrize(
    "events",
    [
        [asks("preempt")],
        [saved(20), asks("preempt")],
        [saved(20, 400.0), asks("preempt")],
        [saved(20, 40.0), asks("preempt", 60.0)],
        [saved(20, 40.0), After(60), asks("preempt")],
        [saved(20, 40.0), asks("preempt", signal="USR1")],
        [saved(20, 40.0), asks("stop")],
        [saved(20, 40.0), asks("preempt"), asks("stop")],
    ],
    ids=["no-save", "handler", "far", "short-grace", "overdue", "other-signal", "stop", "then-stop"],
)
def test_otherwise_the_signal_comes_at_once(events):
    assert holds(running().given(*events)) == [0]


@pytest.mark.parametrize("obeys", [True, False])
def test_only_a_script_that_saves_on_request_is_moved_off_an_unhealthy_node(obeys):
    play = with_spares().given(saved(20, obeys=obeys), heard("b", "running", 1, hardware_problem=XID))
    assert (play.job.pending_stop is not None) == obeys


def test_the_status_names_the_newest_save_until_a_rollback():
    play = running().given(saved(10), saved(20))
    assert script_checkpoint(play.job) == {"step": 20, "tier": "script", "path": "/out/step-20"}
    assert script_checkpoint(play.given(asks("resume", step=5)).job) is None


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([saved(20), verified(1, 27)], "last save that zrun saw finish is of step 20; steps lost since then: 7"),
        ([saved(20), committed(1, 25)], "no final checkpoint was saved, the newest checkpoint is step 25"),
        ([], "zrun saved no checkpoint of its own"),
    ],
)
def test_the_verdict_says_what_was_saved_last(events, expected):
    job = running().given(*events, asks("preempt"), heard("a", "finished", 1)).done()
    assert (job.state, job.reason.endswith(expected)) == ("PREEMPTED", True), job.reason
