"""Builds the JobReport for the coordinator from the node's state and the ranks' heartbeats.

`build_job_report` mostly copies fields, which JobReport documents. `record.workers` are the processes that zrun has
launched. `record.ranks` are the same, unless the script has started a process group whose ranks are reported instead.

Reports normally go out once a second. `urgent_fields`, at the end, decides which changes cannot wait for that.
"""

import contextlib
import functools
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any, Final

from zrun.agent.attempt import Attempt
from zrun.agent.decisions.finish import has_finished_unasked
from zrun.agent.decisions.memory_budget import Use
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.snapshots import held_snapshot
from zrun.agent.decisions.state import NodeState
from zrun.agent.monitor.heartbeats import moved_at
from zrun.agent.monitor.process_sample import STILL_S
from zrun.core.ipc.first_steps import merge_measurements
from zrun.core.ipc.group_position import GroupPosition
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.core.ipc.rows import pack_rows
from zrun.core.ipc.time_account import pack_accounts
from zrun.decisions.hang.collective_names import find_modules
from zrun.wire.report import Doing, HeldMemory, JobReport, MemoryCopy, ScriptSave, Wait

PAUSE_S: Final = 1.0
LONG_PAUSE_S: Final = 10.0
PAUSE_REPORT_INTERVAL_S: Final = 0.4
"""While an unusual pause is between PAUSE_S and LONG_PAUSE_S old, reports go out at this interval."""
PAUSE_FACTOR: Final = 5.0
"""A pause is unusual if it exceeds the rank's last step time by this factor."""


def build_job_report(
    state: NodeState,
    attempt: Attempt | None,
    now: float,
    standbys: list[int],
    held: HeldMemory,
    missing_mirror: str,
    mirrored_step: int,
) -> JobReport:
    """Build the report as of the monotonic time `now`. `standbys` has the memory in bytes of each ready one."""
    record = state.record
    beats = [record.ranks[rank].heartbeat for rank in sorted(record.ranks)]
    # A row is one rank's progress, in the form that is packed for the coordinator.
    rows = attempt.reported_heartbeats.rows(record.ranks, now) if attempt is not None else []
    waiting = _find_waits(state, attempt, now) if attempt is not None else {}
    last_progress_at = {
        rank: moved_at(worker.heartbeat) for rank, worker in record.ranks.items() if worker.heartbeat is not None
    }
    # Each stalled rank's position in the collectives of its process groups.
    standings = attempt.reported_heartbeats.group_positions(record.ranks, now) if attempt is not None else {}
    traced = attempt.reported_heartbeats.traced_samples() if attempt is not None else {}
    stall_lines = attempt.stack_sampler.stall_lines if attempt is not None else {}

    return JobReport(
        doing=state.doing,
        attempt=record.attempt,
        seen=state.newest_attempt_seen,
        rows=pack_rows(rows),
        accounts=pack_accounts({beat.rank: beat.time_account for beat in beats if beat and beat.time_account}),
        loader=next((beat.loader for beat in beats if beat and beat.loader), None),
        failures=[failure.to_dict() for failure in state.failures()],
        settled=state.are_failures_settled,
        blocks=record.block_watch.status,
        cleanup_cut=record.block_watch.cut,
        checkpoints=record.checkpoints,
        script_save=newest_script_save(state),
        protection=record.protection,
        save_failures=record.save_failures,
        resumed_step=record.resumed_step,
        resumed_from=record.resumed_from,
        resumed_tier=record.resumed_tier,
        resume_verified=record.resume_verified,
        resume_agreed=sorted(record.resume_agreed),
        restored_at=_largest([worker.restored_unix for worker in record.ranks.values()]),
        restore_s=_largest([worker.restore_s for worker in record.ranks.values()]),
        skipped=record.skipped_saves,
        collected=state.last_collected_incident,
        term_seen=state.term_seen,
        stopped_at=record.stopped_at_step,
        finished_unasked=has_finished_unasked(state),
        saved_at=record.saved_at_step,
        total_steps=total_steps(state),
        metrics=next((beat.metrics for beat in beats if beat and beat.metrics), {}),  # a pipeline's last stage has them
        warnings=record.warnings,
        left_behind=state.left_behind,
        swept=state.removed_leftovers,
        pruned=record.pruned_steps,
        phase_names=_phase_names(record.ranks.values()),
        stages={
            str(worker.rank): sorted(worker.pipeline_stages)
            for worker in record.ranks.values()
            if worker.pipeline_stages
        },
        master_port=record.port,
        standings={str(rank): [position.pack() for position in positions] for rank, positions in standings.items()},
        # A meeting is one of zrun's own exchanges among the ranks. Only ranks that stand still report theirs.
        meetings={
            str(rank): beat.meeting_position
            for rank, worker in record.ranks.items()
            if (beat := worker.heartbeat) and beat.meeting_position and now - last_progress_at[rank] >= STILL_S
        },
        previous_collectives=_pack_previous_collectives(standings),
        sharded_modules=_sharded_modules(state, attempt, standings),
        collective_timeout_s=record.collective_timeout_s,
        standbys=standbys,
        collective_limit_s=record.collective_limit_s,
        group_timeouts={str(code): timeouts for code, timeouts in record.group_timeouts.items()} if standings else {},
        stall_lines={str(rank): line for rank, line in stall_lines.items()},
        tracers={str(rank): sample.tracer for rank, sample in traced.items()},
        source_lines={str(worker.rank): worker.where for worker in record.living_ranks if worker.where},
        source_calls={str(worker.rank): worker.library_call for worker in record.living_ranks if worker.library_call},
        group_arguments={
            str(worker.rank): worker.group_arguments
            for worker in record.living_ranks
            if worker.group_arguments and not (worker.heartbeat and worker.heartbeat.completed_step)
        },
        updates={
            str(worker.rank): worker.evidence["updates"]
            for worker in record.living_ranks
            if worker.rank in standings and "updates" in worker.evidence
        },
        loader_lines={str(worker.rank): worker.loader_where for worker in record.living_ranks if worker.loader_where},
        communicator_errors=attempt.logs.communicator_errors.unresolved(last_progress_at)
        if attempt is not None
        else {},
        mirrored=held.mirrors,
        missing_mirror=missing_mirror,
        mirrored_step=mirrored_step,
        held=held,
        memory=None if _has_dropped_snapshots(held) else newest_snapshot(record.workers.values()),
        common=record.common_step_answer,
        measured=_measured(record.ranks.values()),
        resume_risks=record.resume_risks,
        bad_losses=record.bad_losses,
        waiting={str(rank): how for rank, how in waiting.items()},
        appended=_appended(state, attempt),
        unwatched=any(Flag.UNWATCHED in worker.flags for worker in record.workers.values()),
        group=record.reported_group.number if record.reported_group else 0,
        group_is_idle=_is_group_idle(state, attempt),
        session=all(Flag.USES_SESSION in worker.flags for worker in record.ranks.values()),
        snapshot=held_snapshot(state),
        persisted=state.persist_result,
        disposable=record.disposable_steps,
        usage=attempt.growth_monitor.usage if attempt is not None else None,
        findings=attempt.findings if attempt is not None else [],
    )


def newest_script_save(state: NodeState) -> ScriptSave | None:
    """Return the script's newest save. One that no step has followed counts once the script cannot add to it."""
    record = state.record
    saves = [record.script_save]
    if state.doing is Doing.IDLE:
        saves += [worker.found_save for worker in record.ranks.values()]
    return max(filter(None, saves), key=lambda save: save.step, default=None)


def total_steps(state: NodeState) -> int:
    """Return the length of the training, or 0 if it is unknown."""
    record = state.record
    first = record.ranks[min(record.ranks)].heartbeat if record.ranks else None
    return first.total_steps if first and first.total_steps else record.total_steps


def _find_waits(state: NodeState, attempt: Attempt, now: float) -> dict[int, Wait]:
    joining = dict.fromkeys(attempt.stack_sampler.joining_ranks, Wait.JOINS)
    waits = attempt.reported_heartbeats.deliberate_waits(state.record.living_ranks, now)
    # A rank that connects to the others has traffic too, which says less.
    return joining | {rank: wait for rank, wait in waits.items() if wait is not Wait.TRAFFIC or rank not in joining}


def _is_group_idle(state: NodeState, attempt: Attempt | None) -> bool:
    """A script that prints its steps is expected to go on with that, even while the ranks that it has started rest."""
    group = state.record.reported_group
    if group is None:
        return False
    return group.is_halted if attempt is not None and attempt.log_steps.has_steps else group.is_idle


def _largest(of_ranks: list[float | None]) -> float | None:
    """Return the largest value, or None unless every rank has one."""
    known = [value for value in of_ranks if value is not None]
    return max(known) if known and len(known) == len(of_ranks) else None


def _appended(state: NodeState, attempt: Attempt | None) -> list[str]:
    """Return the data files that the ranks have opened for appending; after their end, only those that have grown."""
    sizes = {path: size for path, size in state.record.sizes_before_append.items() if size is not None}
    if sizes and state.record.is_cleanup_done and attempt is not None:
        # `_grown_files` caches its answer under `mark`, which identifies the attempt.
        return _grown_files(attempt.paths.mark, tuple(sizes.items()))
    return list(sizes)


@functools.lru_cache(maxsize=16)
def _grown_files(_mark: str, sizes: tuple[tuple[str, int], ...]) -> list[str]:
    """Return the files that are now larger than these sizes. They are examined once per attempt, after its end."""
    grown = []
    for path, size in sizes:
        with contextlib.suppress(OSError):
            if Path(path).stat().st_size > size:
                grown.append(path)
    return grown


def _phase_names(workers: Iterable[WorkerRecord]) -> dict[str, str]:
    """Return the names of custom phases, which do not fit in the packed rows."""
    return {
        str(worker.rank): worker.heartbeat.phase_name
        for worker in workers
        if worker.heartbeat is not None and worker.heartbeat.phase is Phase.OWN and worker.heartbeat.phase_name
    }


def _has_dropped_snapshots(held: HeldMemory) -> bool:
    """Return whether the agent has freed the snapshots' memory. The heartbeats still name a snapshot then."""
    return Use.SNAPSHOTS.value in held.given_up and not held.snapshots


def newest_snapshot(workers: Collection[WorkerRecord]) -> MemoryCopy | None:
    """Return the newest snapshot that all ranks have.

    Each rank keeps two. If one rank has steps 10 and 20, and another already has 20 and 30, the answer is 20.
    """
    heartbeats = [worker.heartbeat for worker in workers if worker.heartbeat is not None]
    steps = [heartbeat.snapshot_step for heartbeat in heartbeats if heartbeat.snapshot_step is not None]
    if not steps or len(steps) < len(workers):
        return None
    return MemoryCopy(min(steps), sum(heartbeat.memory_bytes for heartbeat in heartbeats))


def _measured(workers: Collection[WorkerRecord]) -> dict[str, Any]:
    """Return the combined measurements of the first steps, once every rank has reported them."""
    if not all(worker.step_measurements for worker in workers):
        return {}
    return merge_measurements(worker.step_measurements for worker in workers)


def _pack_previous_collectives(standings: dict[int, list[GroupPosition]]) -> dict[str, list[list[int]]]:
    return {
        str(rank): [position.previous.pack() for position in positions if position.previous is not None]
        for rank, positions in standings.items()
    }


def _sharded_modules(
    state: NodeState, attempt: Attempt | None, standings: dict[int, list[GroupPosition]]
) -> dict[str, dict[str, str]]:
    """Return the names of the FSDP modules at whose collectives the stalled ranks stand, by rank."""
    modules = {}
    for rank, worker in state.record.ranks.items():
        if attempt is not None and worker.sharded_modules and rank in standings:
            modules[str(rank)] = find_modules(
                standings[rank], attempt.reported_heartbeats.recent_collectives(rank), worker.sharded_modules
            )
    return modules


# --- when to report at once


def urgent_fields(state: NodeState) -> tuple[object, ...]:
    """Return the values whose change triggers an immediate report. Step counts and ages are excluded."""
    record = state.record
    return (
        state.doing,
        record.attempt,
        state.newest_attempt_seen,
        state.last_collected_incident,
        record.port,
        record.reported_group and (record.reported_group.number, record.reported_group.ended_at),
        state.term_seen,
        state.are_failures_settled,
        record.block_watch.status,
        record.stopped_at_step,
        record.saved_at_step,
        record.resumed_step,
        record.common_step_answer,
        len(record.checkpoints) and record.checkpoints[-1].step,
        record.script_save,
        record.protection,
        state.persist_result,
        len(record.save_failures),
        len(record.warnings),
        tuple(state.left_behind),
        len(state.removed_leftovers),
        len(record.resume_risks),
        tuple(record.bad_losses),
        tuple(
            (failure.rank, failure.kind, failure.exit_code, failure.signal, failure.exception)
            for failure in state.failures()
        ),
        # This becomes true once every rank has completed a step.
        all(worker.heartbeat is not None and worker.heartbeat.completed_step > 0 for worker in record.ranks.values()),
        _pause_counter(state),
    )


def _pause_counter(state: NodeState) -> int:
    """Return a counter that advances early in an unusual pause, so that the hang detector gets prompt reports.

    It stops at LONG_PAUSE_S: thousands of nodes may pause together, and one report per second is then enough.
    """
    longest_pause_s = 0.0
    for worker in state.record.living_ranks:
        heartbeat = worker.heartbeat
        if heartbeat is None or not heartbeat.completed_step:
            continue  # before its first step, a rank has no step time to compare a pause with
        pause_s = state.now - moved_at(heartbeat)
        if pause_s > PAUSE_FACTOR * heartbeat.step_s:
            longest_pause_s = max(longest_pause_s, pause_s)
    return int(longest_pause_s / PAUSE_REPORT_INTERVAL_S) if PAUSE_S <= longest_pause_s < LONG_PAUSE_S else 0
