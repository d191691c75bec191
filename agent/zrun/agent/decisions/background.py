"""Decides when to start and drop standbys.

A standby is a process that does a rank's imports in advance, so that a restart need not wait for them. Standbys start
once training is under way or the node is a spare, and again after one is lost. They need room in the memory budget.

A *spare* is an idle node that waits to replace a lost one. `state.standby_bytes` is the memory limit of one standby,
and 0 turns standbys off.
"""

from typing import Final

from zrun.agent.decisions import events as e
from zrun.agent.decisions.actions import DropStandbys, EnsureShim, HurryStandbys, PrepareSpare, PrepareStandbys
from zrun.agent.decisions.state import NodeState
from zrun.wire.order import End, Ending, JobOrder
from zrun.wire.report import Doing

TRIES: Final = 8
"""Sets of standbys tried between two launches. Each failure may exclude one more package from preloading."""
UNSEEN_S: Final = 60.0
"""A script without visible steps is assumed to be training after this long."""


def drive_standbys(state: NodeState) -> None:
    """Request standbys after the first step: the ranks' imports have priority, and show what to preload."""
    record = state.record
    if state.host_memory.standbys_given_up and (state.standbys_requested or state.spare_requested):
        forget(state)
        state.pending_actions.append(DropStandbys("training needs their memory"))

    if state.doing != Doing.RUNNING:
        return
    if record.running_since is None:
        record.running_since = state.now
    if not state.standby_bytes:
        return  # standbys are turned off
    if state.standbys_requested or not _may_try(state):
        return

    workers = record.ranks.values()
    all_have_stepped = all(
        worker.alive and worker.heartbeat is not None and worker.heartbeat.completed_step > 0 for worker in workers
    )
    if all_have_stepped or state.now >= record.running_since + UNSEEN_S:
        state.standbys_requested = True
        state.standby_tries += 1
        state.pending_actions.append(PrepareStandbys("training has started"))


def drive_hurry(state: NodeState, ending: Ending | None) -> None:
    """After a fault, training no longer needs the CPUs, so the standbys can import while the old ranks are ended."""
    # `keep` marks a kill after a fault, which another attempt may follow.
    is_after_fault = ending is not None and ending.how == End.KILL and ending.keep
    if is_after_fault and state.standbys_requested and not state.standbys_hurried:
        state.standbys_hurried = True
        state.pending_actions.append(HurryStandbys("the attempt has failed"))


def drive_spare(state: NodeState, order: JobOrder) -> None:
    """Request or drop standbys on an idle spare node. A node that must still run setup gets none."""
    may_have_standbys = state.standby_bytes != 0 and not state.setup
    if order.spare is None or not may_have_standbys:
        if state.spare_requested:
            forget(state)
            state.pending_actions.append(DropStandbys("this node is no longer a spare"))
        return
    is_already_requested = state.spare_requested or state.shim_requested
    if is_already_requested or not _may_try(state):
        return

    state.standby_tries += 1
    if state.shim_ready:
        state.spare_requested = True
        state.pending_actions.append(PrepareSpare(order.spare, "this node is a spare"))
    else:
        # The shim starts the standbys, so they are requested on a later call, once it is ready.
        state.shim_requested = True
        state.pending_actions.append(EnsureShim("a spare node needs standbys"))


def _may_try(state: NodeState) -> bool:
    """Return whether tries are left, and the memory budget has room for standbys."""
    memory = state.host_memory
    return state.standby_tries < TRIES and memory.standbys_fit and not memory.standbys_given_up


def forget(state: NodeState) -> None:
    """Record that there are no usable standbys."""
    state.standbys_requested = False
    state.standbys_hurried = False
    state.spare_requested = False


def handle_standby_event(state: NodeState, event: e.StandbyReady | e.StandbyLost) -> None:
    match event:
        case e.StandbyReady(_, size):
            if size > state.standby_bytes:
                _disable_standbys(state, size)
        case e.StandbyLost(rank, faulty_package):
            forget(state)
            why = f"the standby of rank {rank} was lost"
            state.pending_actions.append(
                DropStandbys(f"{why}: {faulty_package} starts threads or opens a GPU" if faulty_package else why)
            )


def _disable_standbys(state: NodeState, size: int) -> None:
    if state.standby_bytes:  # otherwise the report of another rank's standby has disabled them already
        why = f"a standby uses {size >> 20} MiB, more than standby.max_memory ({state.standby_bytes >> 20} MiB)"
        state.standby_bytes = 0
        state.spare_requested = False
        state.record.warn(f"{why}; standbys are disabled and restarts will use torchrun")
        state.pending_actions.append(DropStandbys(why))


def reset_after_launch(state: NodeState) -> None:
    """Reset after a launch, which has either used or dropped the standbys."""
    forget(state)
    state.standby_tries = 0
