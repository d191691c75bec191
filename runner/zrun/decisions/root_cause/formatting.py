"""Formats a verdict's headline and its supporting reasons.

A failure with a negative `rank` belongs to a node or its torchrun, not to a rank. A failure's *weight* is its category,
from a likely cause to an ECHO, which only reports a lost peer; see classify.py.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.gpu_memory import parse_figures
from zrun.core.diagnosis.script_import import describe_import
from zrun.core.diagnosis.user_code import format_call
from zrun.core.strings.commands import quote_command
from zrun.core.strings.formatting import format_ranks, format_size
from zrun.decisions.events import Suspected
from zrun.decisions.root_cause.classify import Weight, lost_loader_worker, root_cause_weight, short_type, text_of
from zrun.decisions.root_cause.excerpt import library_call
from zrun.decisions.root_cause.signature import EXTERNAL_SIGNALS

_MAX_HEADLINE_LENGTH: Final = 1000
_LONG_ERROR_LENGTH: Final = 300
_ERROR_START_LENGTH: Final = 120
_NATIVE_MESSAGE: Final = re.compile(r"what\(\): +(\S.*)")
"""The message that the C++ runtime prints for an uncaught exception."""
_EXPLANATIONS: Final[dict[str, str]] = {
    ErrorCode.DEVICE_HARDWARE: "the device reported a hardware error; check the node's GPUs",
    ErrorCode.DEVICE_PEER_ACCESS: "access to another GPU's memory failed; that GPU or the link may be the cause",
    ErrorCode.LOCKED_MEMORY: "RDMA could not pin memory: the limit of ulimit -l was reached",
    ErrorCode.NETWORK_ADAPTER: "a call to the node's own network adapter failed",
}


@dataclass(frozen=True, slots=True)
class Reason:
    """One line in support of a verdict."""

    text: str
    restates_cause: bool = False
    """It only repeats which ranks have failed and how, so a short report can omit it."""
    is_symptom: bool = False
    """It gives the original error, after the verdict has named a deeper cause."""


def describe_symptom(headline: str) -> Reason:
    return Reason(f"the symptom was: {headline}", is_symptom=True)


def explain_crash(cause: Failure) -> list[str]:
    """Return what a user should know about this kind of crash beyond its error, or nothing."""
    if cause.open_files_limit:
        return [f"it ran out of file descriptors: the limit is {cause.open_files_limit:,} open files (ulimit -n)"]
    if (gpu_count := cause.measurements.get("visible_gpus")) is not None:
        gpus = "1 GPU" if gpu_count == 1 else f"{gpu_count} GPUs"
        if ranks := cause.measurements.get("local_ranks"):
            return [f"its node runs {ranks} ranks, but it sees only {gpus}"]
        return [f"it asked for a GPU that it does not have: it sees {gpus}, numbered from 0"]
    if cause.code in _EXPLANATIONS:
        return [_EXPLANATIONS[cause.code]]
    if cause.code == ErrorCode.DEVICE_ERROR:
        # If the error has been traced to this batch, only its source line remains uncertain.
        unknown = "line" if cause.batch_is_suspect else "line, step and batch"
        return [f"device errors are asynchronous, so the {unknown} that launched the failed kernel may be earlier"]

    if cause.signal == "SIGABRT" and (native := _NATIVE_MESSAGE.search("\n".join(cause.last_lines))):
        reasons = [f'native error: "{native[1][:240]}"']
        if "collective mismatch" in native[1]:
            reasons.append("the ranks used different tensor sizes in a collective; the wrong size may be on a peer")
        return reasons

    if failed_import := cause.measurements.get("failed_import"):
        return [describe_import(failed_import, "died while importing")]
    text = text_of(cause)
    if lost_loader_worker(cause):
        return ["one of its DataLoader workers exited without an error message and was probably killed"]
    if "DataLoader worker" in text and ("killed by signal" in text or "exited unexpectedly" in text):
        return ["one of its DataLoader workers died; the rank itself was healthy"]

    if cause.exit_code is not None and 128 < cause.exit_code < 160 and not cause.exception:
        return [
            f"code {cause.exit_code} is how a shell reports that a child was killed by signal {cause.exit_code - 128}"
        ]
    if cause.kind is FailureKind.SIGNALED and cause.signal in EXTERNAL_SIGNALS:
        return [f"{cause.signal} was not sent by zrun"]
    return []


def describe_full_disks(cause: Failure) -> list[str]:
    if size := cause.measurements.get("shm_bytes"):
        return [f"the size of /dev/shm is {format_size(size)}"]
    return [f"disk full on {place}" for place in cause.full_disks]


def describe_out_of_memory(cause: Failure) -> Reason:
    """Describe an out-of-memory failure, with the peak usage and the limit if known."""
    if cause.code == ErrorCode.DEVICE_OOM:
        figures = parse_figures(cause.message or "")
        if figures is None:
            return Reason("it ran out of device memory", restates_cause=True)
        return Reason(figures.describe())

    message = cause.message or ""
    # A process that the kernel kills raises nothing. But if it was a child, the rank's exception may name the signal.
    was_killed = cause.kind is FailureKind.OOM and (not cause.exception or "SIGKILL" in message)
    was_killed = was_killed or "killed by signal: Killed" in message
    has_lost_worker = "DataLoader worker" in message or lost_loader_worker(cause)
    if has_lost_worker:
        text = "the kernel's OOM killer killed one of its DataLoader workers"
    elif was_killed:
        text = "the kernel's OOM killer killed it"
    elif cause.code == ErrorCode.PINNED_MEMORY:
        text = "NCCL could not get pinned host memory, which zrun's snapshots use too"
    else:
        text = "it ran out of memory"

    usage = []
    if cause.peak_rss_bytes:
        usage.append(f"peak {format_mebibytes(cause.peak_rss_bytes)} resident")
    if cause.memory_limit_bytes:
        usage.append(f"cgroup limit {format_mebibytes(cause.memory_limit_bytes)}")
    if usage:
        text += f" ({', '.join(usage)})"

    if cause.held_bytes is None:
        return Reason(text, restates_cause=not (has_lost_worker or was_killed or usage))
    # A use below 1 MiB is left out.
    held = [f"{format_mebibytes(size)} of {use}" for use, size in cause.held_bytes.items() if size >> 20]
    return Reason(f"{text}; zrun held {', '.join(held) or 'no snapshots or standbys'} on that node")


def format_mebibytes(count: int) -> str:
    return f"{count / (1 << 20):,.0f} MiB"


def format_headline(failure: Failure, job: str, alike: Sequence[Failure] = ()) -> str:
    """Return one line on `failure`, which also holds for all the failures that are `alike`."""
    if failure.kind is FailureKind.NODE:
        text = truncate_line(failure.message or "its agent did not keep its ranks alive")
        return text if failure.node in text else f"node {failure.node}: {text}"

    # If the ranks had different batches, naming one would suggest that all have failed on it.
    if any(other.batch != failure.batch for other in alike):
        failure = replace(failure, batch=None)
    subject = failure.subject
    if alike and failure.rank >= 0:
        subject = format_ranks(other.rank for other in alike)
    elif alike and _has_failed_to_start(failure):
        subject = format_nodes(alike)

    step = f" (step {failure.step})" if failure.step else ""
    if failure.kind is FailureKind.EARLY:
        return f"{subject} ended with code 0 before the others{step}"
    if failure.kind is FailureKind.OOM and not failure.exception:
        return f"{subject}: killed by the kernel, out of memory{step}"
    # The room is measured for one rank, so that a long list of ranks does not displace the error.
    room = _MAX_HEADLINE_LENGTH - len(f"{failure.subject}: ")
    return f"{subject}: {truncate_line(failure.with_places(_describe_briefly(failure, job)), room)}"


def _has_failed_to_start(failure: Failure) -> bool:
    """Whether this is a node's failure to set up or start its ranks."""
    return failure.kind in {FailureKind.SETUP, FailureKind.LAUNCH} and failure.rank < 0


def _describe_briefly(failure: Failure, job: str) -> str:
    """Describe a failure, but cut a long error of the script's, to leave room for its source line and step."""
    message = failure.message or ""
    is_from_zrun = (failure.exception or "").startswith("zrun.") or _has_failed_to_start(failure)
    if not failure.exception or is_from_zrun or len(message) <= _LONG_ERROR_LENGTH:
        return failure.describe()  # zrun's own errors end with what to do
    start = message.partition("\n")[0][:_ERROR_START_LENGTH].rstrip()
    return failure.describe().replace(message, f"{start} … [see {quote_command('incidents', job)}]")


def with_source_lines(suspicion: Suspected, failures: Sequence[Failure] = ()) -> str:
    """Return the hang detector's summary, its *roll call*, with the source lines at which the ranks are stuck.

    If ranks 0-3 and ranks 4-7 wait for each other, one rank of each group is a *side* of that deadlock, and each side's
    line is added. Any other hang gets the line of its first suspect.
    """
    # By rank: its line of the user's code, and the library function that it has called there. Where both the suspicion
    # and a failure have one, the suspicion's is used.
    lines = {failure.rank: failure.where for failure in failures if failure.where} | suspicion.side_lines
    calls = {failure.rank: find_call(failure) for failure in failures} | suspicion.calls

    sides = [rank for rank in suspicion.sides if rank in lines]
    if not sides:
        first_suspect = min(suspicion.ranks, default=-1)
        line = suspicion.where or lines.get(first_suspect)
        return _with_line_of_suspect(suspicion, first_suspect, line, calls.get(first_suspect))

    # If a GPU has stalled, Python has run on beyond the cause. So the text says that the line is only the host's.
    subject = "the host of rank" if suspicion.on_device else "rank"
    places = [f"{subject} {rank} at {format_call(lines[rank], calls.get(rank))}" for rank in sides]
    separator = "; " if any(map(calls.get, sides)) else ", "
    return f"{suspicion.roll_call}; {separator.join(places)}"


def _with_line_of_suspect(suspicion: Suspected, rank: int, line: str | None, call: str | None) -> str:
    """Add one rank's line to the roll call: `rank 2 missing (phase step)` then ends `(phase step, at train.py:52)`."""
    text = suspicion.roll_call
    if not line or line in text:
        return text
    if suspicion.on_device or suspicion.kind == "early-exit":
        return text  # the rank's line does not show the cause of such a hang

    where = format_call(line, call)
    place = f"at {where}" if len(suspicion.ranks) == 1 else f"rank {rank} at {where}"
    if suspicion.loader_line:
        place += f", its loader worker at {suspicion.loader_line}"
    return f"{text[:-1]}, {place})" if text.endswith(")") else f"{text} ({place})"


def find_call(failure: Failure) -> str | None:
    """Return the library function that the rank was in, below its line of the user's code."""
    return failure.measurements.get("inside") or library_call(failure.traceback, failure.where)


def format_nodes(failures: Iterable[Failure]) -> str:
    """Format the failures' nodes as `node b` or `nodes b, c`."""
    names = sorted({failure.node or "" for failure in failures})
    return f"node{'s' if len(names) > 1 else ''} {', '.join(names)}"


def truncate_line(text: str, most: int = _MAX_HEADLINE_LENGTH) -> str:
    """Truncate text to its first line, and that to `most` characters."""
    first_line, _, more = text.partition("\n")
    if len(first_line) > most:
        return first_line[:most].rstrip() + " …"
    return first_line + (" …" if more else "")


def explain_root_cause(cause: Failure, alike: Sequence[Failure], rest: Sequence[Failure]) -> Reason:
    """Say why `cause` was chosen. `alike` are the failures of the same kind, and `rest` all others."""
    of_a_node = cause.rank < 0 or cause.kind is FailureKind.NODE
    who = format_nodes(alike) if of_a_node else format_ranks(failure.rank for failure in alike)
    if cause.rank < 0 and cause.kind in {FailureKind.SIGNALED, FailureKind.EXITED}:
        who = f"torchrun on {who}"
    description = "lost its ranks" if cause.kind is FailureKind.NODE else describe_failure(cause)

    if not rest:
        others = "all failed in the same way" if len(alike) > 1 else "nothing else failed"
        return Reason(f"{who} {description}; {others}", restates_cause=True)
    other_candidates = [failure for failure in rest if root_cause_weight(failure) is root_cause_weight(cause)]
    if other_candidates:
        lead_s = min(failure.at for failure in other_candidates) - cause.at
        return Reason(f"{who} {description}, {lead_s:.2f} s before the next failure that could be a cause")
    return Reason(f"{who} {description}; no other failure could be a cause", restates_cause=True)


def describe_failure(failure: Failure) -> str:
    match failure.kind:
        case FailureKind.RAISED:
            return f"raised {short_type(failure) or 'an exception'}"
        case FailureKind.EXITED:
            return f"exited with code {failure.exit_code}"
        case FailureKind.SIGNALED:
            return f"was killed by {failure.signal}"
        case FailureKind.EARLY:
            return "ended with code 0 while other ranks continued"
        case FailureKind.OOM:
            return "ran out of memory"
        case FailureKind.SETUP | FailureKind.LAUNCH:
            return "could not be set up"
        case FailureKind.HUNG:
            return "hung"
        case FailureKind.PREEMPTED:
            return f"was preempted ({failure.message}) by {failure.signal}"
        case FailureKind.NODE:
            return "was terminated by its node's shim"
        case FailureKind.ENDED_BY_US:
            return "was ended by zrun"


def describe_secondary_failures(rest: Sequence[Failure], since: float | None) -> list[Reason]:
    """Return one reason for each weight among the other failures. `since` is the time of the root cause."""
    reasons: list[Reason] = []
    for weight in Weight:
        group = [failure for failure in rest if root_cause_weight(failure) is weight]
        if not group:
            continue

        who = format_ranks(failure.rank for failure in group)
        first = min(group, key=lambda failure: failure.at)
        delay = f", {first.at - since:.2f} s later" if since is not None and first.at > since else ""
        match weight:
            case Weight.OURS:
                reasons.append(Reason(f"{who}: ended by zrun during cleanup", restates_cause=True))
            case Weight.ECHO:
                reasons.append(Reason(f"{who}: only a consequence, {_quote(first)}{delay}", restates_cause=True))
            case _:
                text = f"{who}: {describe_failure(first)}{delay}"
                reasons.append(Reason(text, restates_cause=first.kind is FailureKind.EARLY))
    return reasons


def _quote(failure: Failure) -> str:
    """Quote the first line of an exception, or else the rank's last line of output or its signal."""
    lines = [line.strip() for line in text_of(failure).splitlines() if line.strip()]
    if not lines:
        text = failure.signal or ""
    elif failure.exception:
        text = lines[0]
    else:
        text = lines[-1]
    return f'"{text[:117] + "…" if len(text) > 118 else text}"'
