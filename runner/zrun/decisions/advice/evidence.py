"""Reduces an incident to what its advice depends on: the cause, the phase, and *signs*, which are yes-or-no facts.

The right advice depends on more than the error: running out of memory has one remedy in a save, and another after a
leak. `gather_evidence` collects these facts as `Evidence`, and table.py looks up the advice that matches them.

For a ValueError that ends two attempts, the evidence is `Cause.ERROR`, `When.STEP`, `Sign.REPEATS`, and the template
values `{"at": " at train.py:52", ...}`. The table makes that "fix the error at train.py:52".
"""

from typing import Final

from zrun.core.diagnosis.device_errors import DEVICE_CODES
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, OwnError
from zrun.core.diagnosis.growth import Growth, Resource, Role
from zrun.core.states import FaultClass
from zrun.core.strings.formatting import format_size
from zrun.decisions.advice.full_gpu import add_gpu_figures
from zrun.decisions.advice.terms import Cause, Evidence, Sign, When
from zrun.decisions.advice.waits import add_wait, find_timeout
from zrun.decisions.hang.stall_terms import Activity
from zrun.decisions.job.state import Incident, Job
from zrun.decisions.root_cause.classify import Weight, is_own_error, root_cause_weight, short_type, text_of
from zrun.decisions.root_cause.disagreement import is_refused_by_ddp, ranks_disagree
from zrun.decisions.root_cause.excerpt import raised_at
from zrun.decisions.root_cause.formatting import find_call
from zrun.decisions.root_cause.signature import failure_signature
from zrun.decisions.root_cause.verdict import Verdict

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
_WARM_UP_STEPS: Final = 3
_LARGE_WORKERS_SHARE: Final = 0.25
"""The loader's workers count as large if they hold more than this share of the rank's own peak memory."""


def gather_evidence(job: Job, incident: Incident, verdict: Verdict, *, recurs: bool = False) -> Evidence:
    """Collect the evidence of an incident. With `recurs`, another attempt has ended in the same way."""
    failure = verdict.failure  # the record of the rank that has caused the incident
    evidence = Evidence(_find_cause(incident, verdict), _find_phase(job, incident, failure))
    evidence.template_values["job"] = job.job
    evidence.template_values["at"] = _describe_place(incident, verdict, evidence.cause)

    if evidence.cause is Cause.OUT_OF_STEP:
        _add_paths(evidence, verdict)
    if recurs or (failure is not None and short_type(failure) in _BUGS):
        evidence.signs.add(Sign.REPEATS)
    if evidence.cause in {Cause.HANG, Cause.SCRIPT_TIMEOUT}:
        add_wait(evidence, incident, failure)

    if failure is None:
        return evidence
    if failure.growth is not None:
        _add_growth(evidence, failure.growth)
    if evidence.cause is Cause.GPU_MEMORY:
        add_gpu_figures(evidence, job, failure)
    if failure.own_error is not None:
        _add_own_error(evidence, job, failure.own_error)
    _add_failure(evidence, job, incident, failure)
    return evidence


def _find_cause(incident: Incident, verdict: Verdict) -> Cause:
    failure = verdict.failure
    if verdict.fault not in _CAUSE_OF_FAULT:
        return Cause.OTHER
    if failure is not None and (exhausted := _find_exhausted(failure)) is not None:
        return exhausted
    if failure is not None and is_own_error(failure):
        return Cause.OWN_ERROR
    if ranks_disagree(verdict, incident.suspected, incident.roll):
        return Cause.OUT_OF_STEP
    if verdict.fault is FaultClass.HANG and find_timeout(incident) is not None:
        return Cause.SCRIPT_TIMEOUT
    return _CAUSE_OF_FAULT[verdict.fault]


def _find_exhausted(failure: Failure) -> Cause | None:
    # `growth` is set if the use of a resource had risen steadily until it ran out.
    if failure.growth is not None:
        return _CAUSE_OF_GROWTH[failure.growth.resource]
    if "visible_gpus" in failure.measurements:
        return Cause.GPUS
    if failure.open_files_limit:
        return Cause.OPEN_FILES
    return Cause.SHARED_MEMORY if "shm_bytes" in failure.measurements else _CAUSE_OF_CODE.get(failure.code)


def _find_phase(job: Job, incident: Incident, failure: Failure | None) -> When:
    attempt = job.find_attempt(incident.attempt)
    # If zrun could not see the script's steps, the rank's phase says "setup" even while it trains.
    if failure is None or (attempt is not None and not attempt.were_steps_observable):
        return When.UNKNOWN
    when = _WHEN.get(failure.phase or "", When.UNKNOWN)
    is_after_steps = when is When.START and failure.completed_step  # as between two trainings
    return When.UNKNOWN if is_after_steps else when


def _describe_place(incident: Incident, verdict: Verdict, cause: Cause) -> str:
    """Return words such as " at train.py:52", or "" if the script's line is unknown or would mislead."""
    failure = verdict.failure
    # For a hang, the detector's suspicion has a line too.
    stall = incident.suspected if verdict.fault is FaultClass.HANG else None
    # A rank only waits for its deadlocked loader worker.
    if stall is not None and stall.loader_line and stall.stall is not None and stall.stall.activity is Activity.LOCKED:
        return f" at {stall.loader_line}"
    where = (failure.where if failure else None) or (stall.where if stall else None)
    # If the rank was deep in a library, the user's line is only a call such as fit(), and is not worth naming.
    if not where or find_library_call(incident):
        return ""
    if cause is Cause.ERROR and not _has_raised_there(failure):
        return ""
    return f" at {where}"


def find_library_call(incident: Incident) -> str | None:
    """Return the function of a framework or another library in which the culprit was, below the user's line."""
    failure = incident.verdict.failure if incident.verdict is not None else None
    stall = incident.suspected
    if failure is not None and (call := find_call(failure)):
        return call

    # Fall back on what the hang detector has seen of its first suspect, unless the verdict blames another rank.
    if stall is None or not stall.ranks or not stall.where:
        return None
    first_suspect = stall.ranks[0]
    if failure is not None and failure.rank != first_suspect:
        return None
    return stall.calls.get(first_suspect)


def _has_raised_there(failure: Failure | None) -> bool:
    """Whether the failure's line has raised it. Errors of a device or a peer surface at any line that waits."""
    if failure is None or not failure.where:
        return False
    # An ECHO is an error that only reports a lost or absent peer.
    if failure.code in DEVICE_CODES or root_cause_weight(failure) is Weight.ECHO:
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


def _add_growth(evidence: Evidence, growth: Growth) -> None:
    # All growth is a leak, except that of host memory between two steps and outside the loader's workers. That
    # happens, for example, when one evaluation collects all its predictions.
    is_leak = growth.across_steps or growth.role is Role.LOADER or evidence.cause is not Cause.HOST_MEMORY
    evidence.signs.add(Sign.LEAK if is_leak else Sign.GREW_IN_PHASE)
    evidence.template_values["suspects"] = growth.advice()


def _add_own_error(evidence: Evidence, job: Job, error: OwnError) -> None:
    evidence.template_values["own_place"] = error["where"]
    if (switch := error["switch"]) is None:
        return
    # The new value replaces the job's list, so it must repeat the hooks that are off already.
    if switch.startswith("disable_hooks=") and job.spec is not None:
        switch = ",".join([switch, *job.spec.disable_hooks])
    evidence.signs.add(Sign.HAS_SWITCH)
    evidence.template_values["switch"] = switch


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
        Sign.ONLY_RESUME_FAILS: _fails_only_at_resume(job, incident, failure, evidence),
        Sign.STEPS_HAVE_FITTED: (failure.step or 0) > _WARM_UP_STEPS,
        Sign.LARGE_WORKERS: has_large_workers,
        Sign.IN_LOADER: is_in_loader,
        Sign.IN_TRAINER: "/transformers/trainer.py" in trace,
        Sign.BAD_SAMPLE: repeats and failure.sample is not None and not is_training_data,
        Sign.NAN_WEIGHTS: failure.has_nan_weights,
        Sign.NO_INODES: bool(failure.full_disks) and all("no inodes" in disk for disk in failure.full_disks),
        Sign.FILE_TOO_LARGE: "file too large" in text_of(failure).lower(),
    }
    evidence.signs |= {sign for sign, holds in signs.items() if holds}
    evidence.template_values |= {"step": str(failure.step), "workers": format_size(workers_bytes)}


def _fails_only_at_resume(job: Job, incident: Incident, failure: Failure, evidence: Evidence) -> bool:
    """Return whether an attempt that had something to load has run out of what was enough for the last training."""
    attempt = job.find_attempt(incident.attempt)
    # A loaded copy of the state that is still held may leave too little only for the first step.
    is_early = evidence.when is When.START or (evidence.when is When.STEP and failure.phase == "first_step")
    if attempt is None or not is_early:
        return False
    trained = [other for other in job.attempts if other.number < attempt.number and other.highest_completed_step]
    if not trained or trained[-1].world_size != attempt.world_size:
        return False

    ending = job.incidents[trained[-1].incident - 1] if trained[-1].incident else None
    if ending is not None and ending.verdict is not None and _find_cause(ending, ending.verdict) is evidence.cause:
        return False
    return bool(attempt.resumed_step or job.checkpoints or job.script_save)


def _has_got_further(job: Job, incident: Incident, failure: Failure, when: When) -> bool:
    """Return whether an earlier attempt has passed the point of this failure."""
    furthest_step = max(
        (attempt.highest_completed_step for attempt in job.attempts if attempt.number < incident.attempt), default=0
    )
    if when is When.START:
        # A resumed attempt with no step left goes straight to the code after the training, so an error there looks like
        # one at the start. Then an attempt that did train has failed with the same signature (`same_as`).
        trained = {attempt.number for attempt in job.attempts if attempt.has_trained}
        signatures = {other.verdict.same_as for other in job.incidents if other.verdict and other.attempt in trained}
        return furthest_step > 0 and failure_signature(failure) not in signatures
    return failure.step is not None and furthest_step > failure.step
