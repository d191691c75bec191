"""A spare node keeps standby workers ready while it stays idle."""

from typing import Any

from tests.decisions.playbook import (
    Playbook,
    asks,
    finishes,
    gives,
    gone,
    heard,
    opens,
    running,
    says,
    silent,
    spec_of,
    started,
    submitted,
)

from zrun.core.states import JobState
from zrun.decisions.job.membership.nodes import describe_stray_nodes, occupied_nodes
from zrun.decisions.views.nodes import node_state
from zrun.spec.job import JobSpec, Placement, Standby


def with_spares(count: int = 1, **more: Any) -> JobSpec:
    return spec_of(nodes=2, placement=Placement(spares=count), **more)


def test_a_spare_has_processes_ready_once_the_job_has_got_going() -> None:
    play = Playbook(with_spares())
    play.given(submitted(play.spec), heard("a"), heard("b"))
    play >> heard("c")
    play.given(heard("a", "running", 1), heard("b", "running", 1))
    play >> started(1) << gives("c", spare=True, run=None, ends=None, attempt=1) << says(JobState.RUNNING)
    play >> heard("c", seen=1)
    play.done()


def test_a_late_node_becomes_a_spare_at_once_up_to_the_spare_count() -> None:
    play = running(with_spares(), nodes="ab")
    play >> heard("c") << gives("c", spare=True)
    play >> heard("d")
    play.done()


def test_a_spare_counts_as_idle_and_joins_the_next_attempt() -> None:
    play = running(with_spares(), nodes="ab").given(heard("c"), heard("c", seen=1))
    job = play.job
    assert not any("c" in words.split()[0] for words in describe_stray_nodes(job))
    assert (set(occupied_nodes(job)), node_state(job.nodes["c"], None)) == ({"a", "b"}, "ok")
    play >> silent("b") << opens("node") << gives("a", ends="kill") << gives("b", ends="kill")
    play >> heard("a", "idle", 1, collected=1) << gives("a", run=2) << gives("c", run=2, spare=False)
    play.done()


def test_another_spare_stays_ready_through_the_restart() -> None:
    play = running(with_spares(2), nodes="ab").given(heard("c"), heard("d"), silent("b"))
    play >> heard("a", "idle", 1, collected=1) << gives("a", run=2) << gives("c", run=2)
    play << gives("d", spare=True, attempt=2)
    play.done()


def test_a_node_that_another_job_got_is_a_spare_no_more() -> None:
    play = running(with_spares(), nodes="ab").given(heard("c"))
    play >> gone("c", "another job needs it") << gives("c", spare=False, run=None, ends=None, release=False)
    play.done()


def test_a_spare_is_released_when_the_job_ends() -> None:
    play = running(with_spares(), nodes="ab").given(heard("c"), asks("stop"))
    play.given(heard("a", "idle", 1, stopped_at=9))
    play >> heard("b", "idle", 1, stopped_at=9) << finishes(JobState.STOPPED)
    play << gives("a", release=True) << gives("b", release=True) << gives("c", release=True)
    play.done()


def test_without_standbys_a_spare_gets_no_order() -> None:
    for more in ({"standby": Standby(enabled=False)}, {"launcher": "torchrun"}):
        play = running(with_spares(**more), nodes="ab")
        play >> heard("c")
        play.done()
