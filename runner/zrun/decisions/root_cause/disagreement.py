"""Gives one verdict when the ranks have taken different paths through the script.

That shows as an early exit, as different collectives or as different sizes, and ends in a hang, an abort or a lost
peer. Any of the ranks may have the bug, so the verdict lists them all, in groups. It keeps its fault class, which
selects the restart budget.

A `RankPath` is one group of ranks at the same place, such as `rank 0 in all_reduce at train.py:20`. The groups come
from `stall`, the hang detector's suspicion, or from `roll`, the roll call of the ranks' positions at a failure.

The places show where the collectives have stopped matching, which can be later than the bug. If one rank skips one of
several equal layers, its next all-gather still has the size that the others expect. A rank may also have run past its
collective: on a GPU, where Python does not wait, or if a wrong size has aborted only the other rank.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from msgspec import structs

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.user_code import format_call
from zrun.core.ipc.heartbeat import Phase
from zrun.core.states import DIFFERENT_PATHS, FaultClass
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.events import RankPath, RollCalled, Suspected
from zrun.decisions.hang.paths import add_source_lines, add_update_counts
from zrun.decisions.root_cause.classify import Weight, is_collective_timeout, root_cause_weight
from zrun.decisions.root_cause.excerpt import raising_file
from zrun.decisions.root_cause.formatting import find_call, truncate_line
from zrun.decisions.root_cause.verdict import Verdict

KINDS_WITH_PATHS: Final = frozenset({"early-exit", "mismatched"})
"""The hangs that show different paths even without a proof."""
_MAX_LISTED: Final = 4


def shows_paths(stall: Suspected) -> bool:
    """Whether the hang gets groups of ranks. Without a proof, a deadlock may be a pause beside asynchronous calls."""
    return stall.kind in KINDS_WITH_PATHS or (stall.kind == "deadlock" and stall.provable)


def attribute_to_paths(
    verdict: Verdict, failures: Sequence[Failure], stall: Suspected | None, roll: RollCalled | None
) -> Verdict:
    """Return the verdict with the groups of ranks, if their disagreement is its cause."""
    if not ranks_disagree(verdict, stall, roll):
        return verdict

    paths = roll.paths if roll is not None else []
    if stall is not None and stall.paths:  # these were seen before any rank was disturbed
        paths = stall.paths
    if not paths and _has_exited(verdict):
        # Nobody has recorded the ranks' positions, so take them from their failures. A negative rank stands for a node.
        paths = [_path_of(failure) for failure in failures if failure.rank >= 0]
    if not paths:  # as in the journal of an earlier release
        return verdict

    paths = _mark_exits(paths, failures)
    # The failures may add the script's line to a group, and the call that its ranks were in.
    lines = {failure.rank: failure.where for failure in failures if failure.where}
    calls = {failure.rank: call for failure in failures if (call := find_call(failure))}
    updates = {
        failure.rank: failure.measurements["updates"] for failure in failures if "updates" in failure.measurements
    }
    paths = add_update_counts(add_source_lines(paths, lines, calls), updates)
    return replace(verdict, headline=summarize_paths(paths, stall), paths=tuple(paths))


def ranks_disagree(verdict: Verdict, stall: Suspected | None, roll: RollCalled | None) -> bool:
    """Return whether the verdict's hang or failure is only the symptom of different paths."""
    failure = verdict.failure
    # A roll call gives a reason, `because`, only if the ranks' collectives do not match.
    has_mismatch = roll is not None and bool(roll.because)
    if failure is not None and failure.growth is not None:
        return False  # a leak explains the failure

    if verdict.fault is FaultClass.HANG:
        if stall is None:  # the detector has not reported it, as when a collective's own timeout came first
            return has_mismatch
        return has_mismatch or shows_paths(stall)

    if verdict.fault is not FaultClass.CRASH:
        return False
    if failure is None:  # no rank has a record of its own, so only the detector can have seen an early exit
        return stall is not None and stall.kind == "early-exit"
    if _has_exited(verdict):
        return True
    if roll is not None and is_refused_by_ddp(failure):
        # DDP has raised on the ranks in `verdict.alike`. They disagree with any other group that is in a collective.
        return any(path.collective and set(path.ranks).isdisjoint(verdict.alike) for path in roll.paths)

    # A rank that has raised an error of its own may enter other collectives as it cleans up. So a mismatch is the cause
    # only if the failure is an abort in native code, or an ECHO: an error that merely reports a lost peer.
    is_symptom = failure.code == ErrorCode.NATIVE_ABORT or root_cause_weight(failure) is Weight.ECHO
    return has_mismatch and is_symptom


def is_refused_by_ddp(failure: Failure) -> bool:
    """Whether DDP itself has raised, as it does in the step after one in which a rank left out an all-reduce."""
    is_plain_error = failure.exception == "RuntimeError" and failure.code == FailureKind.RAISED
    in_ddp = raising_file(failure.traceback).endswith("/torch/nn/parallel/distributed.py")
    # A CAUSE is the rank's own error, and not its report of a lost peer.
    return is_plain_error and in_ddp and root_cause_weight(failure) is Weight.CAUSE


def find_unreported_exits(failures: Sequence[Failure], roll: RollCalled) -> list[Failure]:
    """Return the early exit that explains why the other ranks have lost a peer, as a list of at most one failure.

    An agent reports an exit with code 0 only if another rank on the same node fails. Otherwise only `roll` shows it.
    """
    # Leave out the ranks that zrun itself has ended.
    symptoms = [failure for failure in failures if root_cause_weight(failure) is not Weight.OURS]
    exits = [path for path in roll.paths if path.exited]
    if not symptoms or not exits:
        return []
    # An exit closes the rank's connections at once. It explains neither another rank's own error nor a timeout.
    if any(root_cause_weight(failure) is not Weight.ECHO or is_collective_timeout(failure) for failure in symptoms):
        return []

    first_at = min(failure.at for failure in symptoms)
    return [
        Failure(exits[0].ranks[0], roll.exit_node, FailureKind.EARLY, first_at, exit_code=0, phase=Phase.DONE.label)
    ]


def _has_exited(verdict: Verdict) -> bool:
    return verdict.failure is not None and verdict.failure.kind is FailureKind.EARLY


def _mark_exits(paths: Sequence[RankPath], failures: Sequence[Failure]) -> list[RankPath]:
    """Move each rank that has exited with code 0 into a group of its own.

    The groups may predate an exit, and no heartbeat shows a call of os._exit().
    """
    known_exits = {rank for path in paths if path.exited for rank in path.ranks}
    new_exits = {
        failure.rank: _path_of(failure)
        for failure in failures
        if failure.kind is FailureKind.EARLY and failure.rank not in known_exits
    }

    marked = list(new_exits.values())
    for path in paths:
        remaining = tuple(rank for rank in path.ranks if rank not in new_exits)
        marked.append(structs.replace(path, ranks=remaining))
    return marked


def _path_of(failure: Failure) -> RankPath:
    if failure.kind is FailureKind.EARLY:
        return RankPath((failure.rank,), step=failure.step or 0, exited=True)
    # "all_reduce #17" -> "all_reduce"
    operation = (failure.collective or "").partition(" #")[0]
    return RankPath((failure.rank,), failure.phase, failure.step or 0, operation or None)


def summarize_paths(paths: Sequence[RankPath], stall: Suspected | None = None) -> str:
    """Return the headline: the cause, and the groups on one line."""
    return truncate_line(f"{DIFFERENT_PATHS}: {'; '.join([*list_paths(paths), *describe_deadlock(stall)])}")


def describe_deadlock(stall: Suspected | None) -> list[str]:
    """Name the ranks of a deadlock, if there is one. Paths do not show it if the ranks wait at the same line."""
    if stall is None or stall.kind != "deadlock" or not stall.paths:
        return []
    return [f"{format_ranks(stall.ranks)} wait for each other across groups"]


def list_paths(paths: Sequence[RankPath]) -> list[str]:
    """Describe a few groups. One of each collective comes first, so that no side of the disagreement is left out."""
    first_of_each_side: dict[tuple[bool, str | None], RankPath] = {}
    for path in paths:
        first_of_each_side.setdefault((path.exited, path.collective), path)
    by_priority = list(dict.fromkeys([*first_of_each_side.values(), *paths]))

    listed = sorted(by_priority[:_MAX_LISTED], key=lambda path: path.ranks)
    texts = [_describe_path(path) for path in listed]
    omitted = [rank for path in by_priority[_MAX_LISTED:] for rank in path.ranks]
    if omitted:
        texts.append(f"{format_ranks(omitted)} elsewhere")
    return texts


def _describe_path(path: RankPath) -> str:
    """`ranks 0-2 in all_gather_into_tensor for module vision at train.py:20 (phase step, step 31)`."""
    text = format_ranks(path.ranks)
    if path.exited:
        return f"{text} exited with code 0" + (f" (step {path.step})" if path.step else "")

    if path.collective:
        text += f" in {path.collective}"
    if path.bytes is not None:
        text += f" of {path.bytes} bytes"
    if path.module:
        text += f" for module {path.module}"
    if path.where:
        # The host of a stalled GPU has run ahead, so the cause may be on an earlier line.
        preposition = "at or before" if path.ran_ahead else "at"
        text += f" {preposition} {format_call(path.where, path.inside)}"

    step = f", step {path.step}" if path.step else ""
    updates = ""
    if path.updates is not None:
        updates = f", {path.updates} update{'' if path.updates == 1 else 's'} in this attempt"
    return f"{text} (phase {path.phase or 'unknown'}{step}{updates})"
