"""Decides how an attempt starts on this node: setup, checks, launch and relaunch.

Node rank 0 hosts the rendezvous store and picks its port. Other nodes launch once they know the port and have verified
that checkpoint.dir is shared, and relaunch if the port changes.

The node's state machine calls `begin` once, and then `drive_start` after every event. That asks for the next of these
actions, each once the previous one has been answered:

1. StartSetup, unless the job's setup commands have already run here.
2. AwaitGpuMemory, on a node with GPUs.
3. CheckSharedDir, in an attempt of several nodes.
4. StartTorchrun, which starts the ranks from torchrun or from standbys.

If the port turns out to be in use, node rank 0 launches again on another port. The other nodes' torchrun may meanwhile
fail on the old one. Such a failure is held back as `pending_launch_failure` for NEW_PORT_S: `plan_changed` discards it
if a new port arrives, and otherwise `drive_lost` reports it.
"""

from typing import Final

from zrun.agent.decisions import events as e
from zrun.agent.decisions.actions import AwaitGpuMemory, CheckSharedDir, EndSetup, EnsureShim, StartSetup, StartTorchrun
from zrun.agent.decisions.attempt.record import AttemptRecord
from zrun.agent.decisions.state import NodeState
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.wire.order import LaunchPlan
from zrun.wire.report import Doing

LAUNCHES: Final = 3
"""How often an attempt is launched while its rendezvous port turns out to be in use."""
NEW_PORT_S: Final = 5.0
"""How long to wait for a new port after a store error, since another program may have taken the old one."""
STORE_ERRORS: Final = (
    "DistNetworkError",
    "DistStoreError",
    "TCPStore",
    "client socket",
    "ping failed",
    "Connection re",  # refused or reset
    "Broken pipe",
)


def begin(state: NodeState, plan: LaunchPlan) -> None:
    """Begin a new attempt: forget the last one's record, preemption signal and cleanup, and ensure a shim."""
    state.newest_attempt_seen = plan.attempt  # only a later attempt may begin from now on
    state.record = AttemptRecord(plan=plan, attempt=plan.attempt)
    state.term_seen = False
    state.removed_leftovers = []
    # Requests to save are numbered. Those so far were meant for earlier attempts, so they count as served.
    state.last_save_request = state.order.save if state.order else 0

    state.transition(Doing.SETUP if state.setup and not plan.skip_setup else Doing.STARTING)
    if not state.shim_ready and not state.shim_requested:
        state.shim_requested = True
        state.pending_actions.append(EnsureShim(f"starting attempt {plan.attempt}"))


def plan_changed(state: NodeState, plan: LaunchPlan) -> None:
    """Update the current attempt's store and peer addresses, and relaunch if the store's port has changed."""
    record = state.record
    before = record.plan
    record.plan = plan
    # Node rank 0 has picked the port itself, so only the other nodes can have launched with an outdated one.
    port_has_changed = before is not None and plan.node_rank > 0 and before.master_port != plan.master_port
    if port_has_changed and record.launch_count and state.doing == Doing.STARTING:
        record.relaunching = True
        record.pending_launch_failure = None
        state.kill(f"the store of attempt {record.attempt} moved to port {plan.master_port}")


def reset_for_relaunch(state: NodeState) -> None:
    """Reset the record for a relaunch, after the processes that used the old port are gone."""
    record = state.record
    state.record = AttemptRecord(
        plan=record.plan,
        attempt=record.attempt,
        warnings=record.warnings,
        launch_count=record.launch_count,
        relaunching=True,
        dir_check_requested=record.dir_check_requested,
        folder_shared=record.folder_shared,
    )


def drive_lost(state: NodeState) -> None:
    """Fail a launch that could not reach the store, if no new port has arrived in time."""
    record = state.record
    if record.pending_launch_failure is not None and state.now >= record.launch_failure_deadline:
        record.node_failure = record.pending_launch_failure
        record.pending_launch_failure = None


def drive_start(state: NodeState) -> None:
    """Advance setup and launch. Called in SETUP and STARTING once the shim is ready."""
    record = state.record
    # `state.setup` stays true until the setup commands have succeeded.
    if state.doing == Doing.SETUP and not state.setup:
        state.transition(Doing.STARTING)
    elif state.doing == Doing.SETUP and not record.setup_running:
        record.setup_running = True
        record.setup_until = None if state.setup_s is None else state.now + state.setup_s
        state.pending_actions.append(StartSetup("setup has not run on this node yet"))
    elif record.setup_until is not None and state.now >= record.setup_until:
        record.setup_until = None
        state.pending_actions.append(EndSetup(f"did not finish within {state.setup_s:g} s (watchdog.setup)"))

    if state.doing == Doing.STARTING and not record.is_kill_pending:
        _drive_torchrun(state)


def _drive_torchrun(state: NodeState) -> None:
    """Launch the ranks, once memory is free, the store's port is known and checkpoint.dir has been checked."""
    record = state.record
    plan = plan_of(state)
    if state.host_memory.freeing:  # zrun is still releasing host memory of its own
        return
    # Earlier processes may still hold GPU memory. Only the attempt's first launch waits for that.
    if state.has_gpus and not record.gpus_ready and not record.launch_count:
        if not record.gpus_awaited:
            record.gpus_awaited = True
            state.pending_actions.append(AwaitGpuMemory(plan))
        return

    is_launched = record.launch_count and not record.relaunching
    awaits_port = plan.node_rank and not plan.master_port
    if is_launched:
        return
    if awaits_port:  # node rank 0 has yet to pick it
        return
    if plan.nnodes > 1 and not record.folder_shared:
        if not record.dir_check_requested:
            record.dir_check_requested = True
            state.pending_actions.append(
                CheckSharedDir(plan, f"all nodes of attempt {record.attempt} must share checkpoint.dir")
            )
        return

    where = f", its store is at {plan.master_addr}:{plan.master_port}" if plan.node_rank else ""
    record.launch_count = record.launch_count + 1
    record.is_torchrun_running = True  # it counts as running until `torchrun_exited`
    record.relaunching = False
    state.pending_actions.append(StartTorchrun(plan, record.launch_count, f"attempt {record.attempt}{where}"))


def torchrun_exited(state: NodeState, event: e.TorchrunExited) -> None:
    """Launch again if the port was in use. Otherwise fail the attempt, unless the ranks have exited before torchrun."""
    record = state.record
    record.is_torchrun_running = False
    if record.is_kill_pending or state.doing not in (Doing.STARTING, Doing.RUNNING):
        return  # zrun is killing torchrun, or the attempt is ending already, so this exit is no new failure
    any_rank_started = any(worker.pid for worker in record.workers.values())
    all_ranks_exited = any_rank_started and not record.living_workers
    if all_ranks_exited:
        return  # torchrun's ordinary end: the ranks' own exits say how the attempt went

    port_was_in_use = not any_rank_started and event.address_in_use
    if port_was_in_use and record.launch_count < LAUNCHES:
        record.launch_count += 1
        record.is_torchrun_running = True
        why = f"the port was in use: launch {record.launch_count} of {LAUNCHES}"
        state.pending_actions.append(StartTorchrun(plan_of(state), record.launch_count, why))
        return

    if any_rank_started:
        kind = FailureKind.SIGNALED if event.signal else FailureKind.EXITED
        message = "torchrun exited while its ranks were running"
    else:
        kind = FailureKind.LAUNCH
        message = "torchrun exited before starting any rank"
    message += f" ({event.signal or f'code {event.exit_code}'})"
    if port_was_in_use:
        message = f"the rendezvous port was in use in all {LAUNCHES} launches"

    plan = plan_of(state)
    lost_store = not any_rank_started and plan.node_rank > 0 and _has_store_error(event.last_lines)
    if lost_store:
        # A LAUNCH failure would count as a root cause, but this one only follows from a problem on node rank 0.
        kind = FailureKind.EXITED
        message = f"{message}: its TCPStore at {plan.master_addr}:{plan.master_port} failed"

    failure = Failure(
        rank=-1,  # the node itself
        node=state.node,
        code=ErrorCode.STORE_LOST if lost_store else "",
        kind=kind,
        at=event.unix,
        exit_code=event.exit_code,
        signal=event.signal,
        message=message,
        last_lines=event.last_lines,
    )
    if lost_store:
        record.pending_launch_failure = failure
        record.launch_failure_deadline = state.now + NEW_PORT_S
    else:
        record.node_failure = failure


def _has_store_error(lines: list[str]) -> bool:
    return any(word in line for line in lines for word in STORE_ERRORS)


def plan_of(state: NodeState) -> LaunchPlan:
    assert state.record.plan is not None
    return state.record.plan
