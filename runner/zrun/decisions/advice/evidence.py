"""Reduces an incident to what its advice and its description depend on: the cause, the phase and the signs.

The right advice depends on more than the error: running out of memory has one remedy in a save, and another after a
leak. `gather` collects these facts as `Evidence`, and table.py looks up the advice that matches them.

It reads two sources. `failure` is the record of the rank that caused the incident, and its `growth` is set if the use
of a resource had risen steadily until it ran out. `stall` is the hang detector's suspicion, if there was one. A
`Filler` names what has filled a GPU, such as a leak, another process or fragmentation.

For a ValueError that ends two attempts, the evidence is `Cause.ERROR`, `When.STEP`, `Sign.REPEATS`, and the words
`{"at": " at train.py:52", ...}`. The table makes that "fix the error at train.py:52".
"""

import re
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from zrun.core.diagnosis.device_errors import DEVICE_CODES
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure
from zrun.core.diagnosis.gpu_memory import Filler, find_fillers, parse_figures
from zrun.core.diagnosis.growth import Growth, Resource, Role, advise_on
from zrun.core.diagnosis.measurements import GpuSteps
from zrun.core.states import FaultClass
from zrun.core.strings.formatting import format_size
from zrun.decisions.hang.timeouts import format_seconds
from zrun.decisions.job.state import Incident, Job
from zrun.decisions.root_cause.classify import Weight, is_collective_timeout, short_type, text_of, weigh
from zrun.decisions.root_cause.disagreement import is_refused_by_ddp, ranks_disagree
from zrun.decisions.root_cause.excerpt import raised_at
from zrun.decisions.root_cause.formatting import find_call
from zrun.decisions.root_cause.signature import failure_signature
from zrun.decisions.root_cause.verdict import Verdict


class Cause(Enum):
    """What has gone wrong. The first members name a resource that has run out or failed."""

    GPU_MEMORY = auto()
    HOST_MEMORY = auto()
    SHARED_MEMORY = auto()
    OPEN_FILES = auto()
    MAPPINGS = auto()
    LOCKED_MEMORY = auto()
    NETWORK_ADAPTER = auto()
    DISK = auto()
    SETUP = auto()
    OUT_OF_STEP = auto()
    """The ranks have taken different paths."""
    SCRIPT_TIMEOUT = auto()
    """A timeout that the script has set, and that no setting of zrun changes, ended a wait for other ranks."""
    HANG = auto()
    ERROR = auto()
    OTHER = auto()


class When(Enum):
    """What the rank was doing."""

    START = auto()
    STEP = auto()
    EVALUATION = auto()
    SAVE = auto()
    UNKNOWN = auto()


class Sign(Enum):
    """A measured detail that narrows the advice. The details of a full GPU are the members of `Filler` instead."""

    REPEATS = auto()
    """Another attempt has ended in the same way, or the error is one that only a bug raises."""
    GOT_FURTHER = auto()
    """The failure repeats, but an earlier attempt has passed the point at which it occurs."""
    LEAK = auto()
    """Growth from step to step, or in the loader's workers."""
    GREW_IN_PHASE = auto()
    """Host memory has grown within one phase, such as an evaluation, and not from step to step."""
    STEPS_HAVE_FITTED = auto()
    """The failure came after the warm-up steps, so an ordinary step fits into memory."""
    LARGE_WORKERS = auto()
    """The DataLoader's workers hold a considerable part of the host memory."""
    IN_LOADER = auto()
    IN_TRAINER = auto()
    WORKING = auto()
    """A hang repeats or has met the script's timeout, and the rank that the others waited for was at work."""
    UNPROVED = auto()
    """A hang repeats, and one of zrun's limits has ended it."""
    BAD_SAMPLE = auto()
    """The failure repeats, on a sample that is not known to be training data."""
    NO_INODES = auto()
    FILE_TOO_LARGE = auto()
    REFUSED_BY_DDP = auto()
    """DDP itself has raised, as it does after a step in which a rank left out an all-reduce."""
    SHARDED_MODULE = auto()
    """Ranks wait in a collective of FSDP."""
    ONLY_SIZES_DIFFER = auto()
    """The ranks are at the same place, but pass tensors of different sizes to the collective."""


@dataclass(slots=True)
class Evidence:
    cause: Cause
    when: When
    signs: set[Sign | Filler] = field(default_factory=set)
    words: dict[str, str] = field(default_factory=dict)
    """The figures, places and names of settings that go with the signs."""


_WHEN: Final = {
    "boot": When.START,
    "setup": When.START,
    "first_step": When.STEP,
    "step": When.STEP,
    "eval": When.EVALUATION,
    "save": When.SAVE,
}
_CAUSE_OF_GROWTH: Final = {
    Resource.HOST_MEMORY: Cause.HOST_MEMORY,
    Resource.ADDRESS_SPACE: Cause.HOST_MEMORY,
    Resource.GPU_MEMORY: Cause.GPU_MEMORY,
    Resource.SHM: Cause.SHARED_MEMORY,
    Resource.OPEN_FILES: Cause.OPEN_FILES,
    Resource.MAPPINGS: Cause.MAPPINGS,
}
_CAUSE_OF_CODE: Final[dict[str, Cause]] = {
    ErrorCode.DEVICE_OOM: Cause.GPU_MEMORY,
    ErrorCode.LOCKED_MEMORY: Cause.LOCKED_MEMORY,
    ErrorCode.NETWORK_ADAPTER: Cause.NETWORK_ADAPTER,
}
_CAUSE_OF_FAULT: Final = {
    FaultClass.OOM: Cause.HOST_MEMORY,
    FaultClass.DISK: Cause.DISK,
    FaultClass.SETUP: Cause.SETUP,
    FaultClass.HANG: Cause.HANG,
    FaultClass.CRASH: Cause.ERROR,
}
_BUGS: Final = frozenset(
    {"AttributeError", "ImportError", "ModuleNotFoundError", "NameError", "SyntaxError", "TypeError"}
)
"""Exceptions that show a bug without a second attempt."""
_TIMEOUT_SETTINGS: Final = {
    "transformers": "Trainer's ddp_timeout",
    "lightning": "the timeout of Lightning's strategy",
    "pytorch_lightning": "the timeout of Lightning's strategy",
    "lightning_fabric": "the timeout of Fabric's strategy",
    "accelerate": "the timeout in Accelerate's InitProcessGroupKwargs",
    "deepspeed": "the timeout of deepspeed.init_distributed",
}
"""Where the timeout is set, by the library that has created the process group.

The first match counts, so a library is listed before those that it calls.
"""
_MILLISECONDS: Final = re.compile(r"Timeout\(ms\)=(\d+)|\b(\d+) ?ms\b")
_ALLOCATOR_OPTION: Final = re.compile(r"PYTORCH_\w*ALLOC_CONF=expandable_segments:True")
_WARM_UP_STEPS: Final = 3
_LARGE_WORKERS_SHARE: Final = 0.25
"""The loader's workers count as large if they hold more than this share of the rank's own peak memory."""


def gather(job: Job, incident: Incident, verdict: Verdict, *, recurs: bool = False) -> Evidence:
    """Collect the evidence of an incident. With `recurs`, another attempt has ended in the same way."""
    failure = verdict.failure
    evidence = Evidence(_find_cause(incident, verdict), _find_phase(job, incident, failure))

    stall = incident.suspected if verdict.fault is FaultClass.HANG else None
    where = (failure.where if failure else None) or (stall.where if stall else None)
    # If the rank was deep in a library, the user's line is only a call such as fit(), and is not worth naming.
    evidence.words["at"] = f" at {where}" if where and not find_library_call(incident) else ""
    if evidence.cause is Cause.ERROR and not _has_raised_there(failure):
        evidence.words["at"] = ""

    if evidence.cause is Cause.OUT_OF_STEP:
        _add_paths(evidence, verdict)
    if recurs or (failure is not None and short_type(failure) in _BUGS):
        evidence.signs.add(Sign.REPEATS)
    if evidence.cause in {Cause.HANG, Cause.SCRIPT_TIMEOUT}:
        _add_wait(evidence, incident, failure)

    if failure is None:
        return evidence
    if failure.growth is not None:
        _add_growth(evidence, failure.growth)
    if evidence.cause is Cause.GPU_MEMORY:
        _add_gpu_figures(evidence, job, failure)
    _add_failure(evidence, job, incident, failure)
    return evidence


def find_library_call(incident: Incident) -> str | None:
    """Return the function of a framework or another library in which the culprit was, below the user's line."""
    failure = incident.verdict.failure if incident.verdict is not None else None
    stall = incident.suspected
    if failure is not None and (call := find_call(failure)):
        return call

    if stall is None or not stall.ranks or not stall.where:
        return None
    first_suspect = stall.ranks[0]
    if failure is not None and failure.rank != first_suspect:
        return None
    return stall.calls.get(first_suspect)


def has_timed_out(failure: Failure) -> bool:
    """Whether the rank's own wait has timed out.

    A rank that zrun has ended (Weight.OURS) does not count, because its message may quote another rank's error.
    """
    return weigh(failure) is not Weight.OURS and is_collective_timeout(failure)


def _find_cause(incident: Incident, verdict: Verdict) -> Cause:
    failure = verdict.failure
    if verdict.fault not in _CAUSE_OF_FAULT:
        return Cause.OTHER
    if failure is not None and (exhausted := _find_exhausted(failure)) is not None:
        return exhausted
    if ranks_disagree(verdict, incident.suspected, incident.roll):
        return Cause.OUT_OF_STEP
    if verdict.fault is FaultClass.HANG and _find_timeout(incident) is not None:
        return Cause.SCRIPT_TIMEOUT
    return _CAUSE_OF_FAULT[verdict.fault]


def _find_exhausted(failure: Failure) -> Cause | None:
    if failure.growth is not None:
        return _CAUSE_OF_GROWTH[failure.growth.resource]
    if failure.open_files_limit:
        return Cause.OPEN_FILES
    return Cause.SHARED_MEMORY if "shm_bytes" in failure.measurements else _CAUSE_OF_CODE.get(failure.code)


def _has_raised_there(failure: Failure | None) -> bool:
    """Whether the failure's line has raised it. Errors of a device or a peer surface at any line that waits."""
    # An ECHO is an error that only reports a lost or absent peer.
    if failure is None or not failure.where or failure.code in DEVICE_CODES or weigh(failure) is Weight.ECHO:
        return False
    if not failure.traceback:
        # `noticed` describes an exception that the script had caught, and that need not have ended the rank.
        return bool(failure.exception) and not failure.noticed
    return raised_at(failure.traceback, failure.where)


def _add_paths(evidence: Evidence, verdict: Verdict) -> None:
    """Add the signs of how the ranks have diverged. Each of `verdict.paths` is a group of ranks at one place."""
    if verdict.failure is not None and is_refused_by_ddp(verdict.failure):
        evidence.signs.add(Sign.REFUSED_BY_DDP)
    if any(path.module for path in verdict.paths):
        evidence.signs.add(Sign.SHARDED_MODULE)
    # `inside` is the library function below the user's line. `bytes` is set only if the sizes differ.
    places = {(path.where, path.inside, path.step) for path in verdict.paths}
    if len(places) == 1 and all(path.bytes is not None for path in verdict.paths):
        evidence.signs.add(Sign.ONLY_SIZES_DIFFER)


def _find_phase(job: Job, incident: Incident, failure: Failure | None) -> When:
    attempt = job.find_attempt(incident.attempt)
    if failure is None or (attempt is not None and not attempt.watched):
        return When.UNKNOWN
    when = _WHEN.get(failure.phase or "", When.UNKNOWN)
    is_after_steps = when is When.START and failure.completed_step  # as between two trainings
    return When.UNKNOWN if is_after_steps else when


def _find_timeout(incident: Incident) -> Failure | None:
    """Return a rank whose wait has reached the script's timeout, whether torch or zrun noticed that first."""
    if raised := next(filter(has_timed_out, incident.failures), None):
        return raised

    stall = incident.suspected
    if stall is None or not stall.timed_out:
        return None
    # zrun noticed first. The script's timeout was reached too, if it is no longer than the limit that zrun applied.
    for failure in incident.failures:
        if 0 < failure.measurements.get("timeout_s", 0) <= stall.timeout_s:
            return failure
    return None


def _add_wait(evidence: Evidence, incident: Incident, culprit: Failure | None) -> None:
    """Add the signs of a hang that a timeout has ended, and the setting that would allow a longer wait.

    That is the script's own timeout if a rank has reached it. Otherwise it is one of zrun's limits, which is worth
    raising only if the hang repeats and has no proof, such as a deadlock.
    """
    stall = incident.suspected
    waiter = _find_timeout(incident)
    repeats = Sign.REPEATS in evidence.signs
    if waiter is not None:
        evidence.words |= _describe_timeout(waiter)
    elif stall is not None and not stall.provable and repeats:
        evidence.signs.add(Sign.UNPROVED)
        # `timed_out` says that a wait in a collective has exceeded its limit.
        evidence.words["setting"] = "watchdog.collective" if stall.timed_out else "watchdog.patience"
    else:
        return

    if stall is not None:
        # A rank that waits on purpose, as for stdin, counts as `busy` too.
        is_working = stall.busy and not stall.on_purpose
    else:
        is_working = culprit is not None and culprit.measurements.get("working", False)

    if culprit is not None and has_timed_out(culprit):
        # The blamed rank was itself only waiting, for an unknown rank. So its line is not that of the hang.
        evidence.words["at"] = ""
    elif is_working:
        evidence.signs.add(Sign.WORKING)


def _describe_timeout(waiter: Failure) -> dict[str, str]:
    """Return the words for the timeout that has ended this rank's wait: its length, and where the script sets it."""
    group_timeout_s = waiter.measurements.get("timeout_s", 0.0)
    stated = _MILLISECONDS.search(text_of(waiter)) if has_timed_out(waiter) else None
    # The pattern has one group for "Timeout(ms)=600000", and one for "600000 ms".
    seconds = int(stated[1] or stated[2]) / 1000 if stated else group_timeout_s

    libraries = waiter.measurements.get("timeout_libraries", [])
    settings = [setting for library, setting in _TIMEOUT_SETTINGS.items() if library in libraries]
    setting = settings[0] if settings else "the timeout of init_process_group or new_group"
    if not group_timeout_s:
        setting = "the timeout of init_process_group, or of the call that waited"
    elif abs(seconds - group_timeout_s) >= 1:
        # The error states another timeout than the one that the rank has recorded for its group.
        setting = "the timeout of the call or the group that waited"
    return {"timeout": f" of {format_seconds(seconds)}" if seconds else "", "setting": setting}


def _add_growth(evidence: Evidence, growth: Growth) -> None:
    is_leak = growth.across_steps or growth.role is Role.LOADER or evidence.cause is not Cause.HOST_MEMORY
    evidence.signs.add(Sign.LEAK if is_leak else Sign.GREW_IN_PHASE)
    evidence.words["suspects"] = growth.advice()


def _add_gpu_figures(evidence: Evidence, job: Job, failure: Failure) -> None:
    figures = parse_figures(failure.message or "")
    if figures is None:
        return

    steps = find_gpu_steps(job, failure)
    fillers = find_fillers(figures, steps)
    option = _ALLOCATOR_OPTION.search(failure.message or "")
    # The remedy for fragmentation is this option, so it is advised only if torch suggests it and it is still off.
    if option is None or failure.measurements.get("expandable_segments"):
        fillers.discard(Filler.FRAGMENTATION)
    if job.quarantined and Sign.REPEATS in evidence.signs:  # the next batch has not fitted either
        fillers.discard(Filler.LARGER_STEP)

    evidence.signs |= fillers
    evidence.words |= {
        "suspects": advise_on(Resource.GPU_MEMORY),
        # "resting" is what stayed allocated between the latest steps, and "early_resting" between the first ones.
        "grown": format_size(steps["resting"] - steps["early_resting"]) if steps else "",
        "usual": format_size(steps["peak"]) if steps else "",
        "others": format_size(figures.others),
        "allowed": format_size(figures.allowed or 0),
        "option": option[0] if option else "",
    }


def find_gpu_steps(job: Job, failure: Failure) -> GpuSteps | None:
    """Return the GPU memory that the steps before this failure used, if any attempt has measured it.

    A retry that resumes just before the failing step has measured none, but the attempt before it has.
    """
    # Only the attempts since the latest launch or resume count.
    earlier_failures = [
        incident.verdict.failure
        for incident in job.incidents
        if incident.attempt > job.launched_after and incident.verdict
    ]
    same_failures = [
        other
        for other in earlier_failures
        if other is not None and (other.code, other.step) == (failure.code, failure.step)
    ]
    for candidate in (failure, *reversed(same_failures)):
        if steps := candidate.measurements.get("gpu_steps"):
            return steps
    return None


def _add_failure(evidence: Evidence, job: Job, incident: Incident, failure: Failure) -> None:
    """Add the remaining signs, which come from the failed rank's own record."""
    repeats = Sign.REPEATS in evidence.signs
    trace = failure.traceback or ""
    workers_bytes = failure.measurements.get("workers_bytes", 0)
    is_training_data = failure.failed_read is not None and failure.failed_read["is_training"]
    # If the rank's own peak is unknown, any workers count as large.
    has_large_workers = workers_bytes > _LARGE_WORKERS_SHARE * (failure.peak_rss_bytes or workers_bytes)
    # Without a traceback to say where the error was, a rank that has workers is assumed to have failed in its loader.
    is_in_loader = "DataLoader worker" in f"{failure.message} {trace}" or (workers_bytes > 0 and not trace)

    signs = {
        Sign.GOT_FURTHER: repeats and _has_got_further(job, incident, failure, evidence.when),
        Sign.STEPS_HAVE_FITTED: (failure.step or 0) > _WARM_UP_STEPS,
        Sign.LARGE_WORKERS: has_large_workers,
        Sign.IN_LOADER: is_in_loader,
        Sign.IN_TRAINER: "/transformers/trainer.py" in trace,
        Sign.BAD_SAMPLE: repeats and failure.sample is not None and not is_training_data,
        Sign.NO_INODES: bool(failure.full_disks) and all("no inodes" in disk for disk in failure.full_disks),
        Sign.FILE_TOO_LARGE: "file too large" in text_of(failure).lower(),
    }
    evidence.signs |= {sign for sign, holds in signs.items() if holds}
    evidence.words |= {"step": str(failure.step), "workers": format_size(workers_bytes)}


def _has_got_further(job: Job, incident: Incident, failure: Failure, when: When) -> bool:
    """Return whether an earlier attempt has passed the point of this failure."""
    furthest_step = max((attempt.reached for attempt in job.attempts if attempt.number < incident.attempt), default=0)
    if when is When.START:
        # A resumed attempt with no step left goes straight to the code after the training, so an error there looks like
        # one at the start. Then an attempt that did train has failed with the same signature (`same_as`).
        trained = {attempt.number for attempt in job.attempts if attempt.has_trained}
        signatures = {other.verdict.same_as for other in job.incidents if other.verdict and other.attempt in trained}
        return furthest_step > 0 and failure_signature(failure) not in signatures
    return failure.step is not None and furthest_step > failure.step
