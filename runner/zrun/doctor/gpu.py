"""The checks of `zrun doctor --gpu`, which try zrun on this machine's GPUs and compare it with torchrun.

A check whose feature is switched off is skipped, and each failure names the setting that switches off its cause.

Each trial job gives an `Outcome`. Its `ranks` is empty if the training did not finish, so `if outcome.ranks` tests for
success. Otherwise it has a dictionary for each rank:

    weights      a digest of the final parameters
    step_s       the median step time
    contexts     the GPUs on which the rank has a CUDA context
    overlapped   with a Session, the number of verified snapshots that were copied while training went on
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from zrun.core.hooks.patches import is_disabled
from zrun.core.hooks.table import FEATURES
from zrun.doctor.gpu_runs import Outcome
from zrun.doctor.result import CheckResult, Severity
from zrun.spec.job import JobSpec

_SLOWER_BY: Final = 0.03
_SLOWER_BY_S: Final = 0.0005
"""A step counts as slower only if it exceeds both the relative and the absolute margin, also in a repeated run."""
_SLOW_PINNING_S_PER_GIB: Final = 2.0
_LARGE_SNAPSHOTS_BYTES: Final = 250e9
"""About what a node pins for a model with 8 billion parameters."""
_SLOW_EXIT_S: Final = 60.0
"""Slurm's default UnkillableStepTimeout, after which it drains the node."""

# The remedies that are shown with a failed check.
_NO_DEVICE_CALLS: Final = "--set disable_hooks=gpu keeps zrun from calling into the GPU's driver"
_NO_HOOKS: Final = f"{_NO_DEVICE_CALLS}; --set disable_hooks=all removes its other hooks too"
_NO_PINNING: Final = "--set disable_hooks=pinning copies the state to pageable memory instead"
_NO_OVERLAP: Final = "--set checkpoint.memory_overlap=false is a job's default"
_PLAIN_RESTART: Final = (
    "--set standby.enabled=false restarts through torchrun, --set checkpoint.memory_every=off resumes from disk, and "
    "--set disable_hooks=communicator-abort kills the other ranks without an abort"
)
_NOT_OURS: Final = "this fails without zrun: check the driver, torch and the NCCL settings (NCCL_DEBUG=INFO)"


class Runs(Protocol):
    """The trial jobs that the checks need. gpu_runs.GpuRuns starts them."""

    spec: JobSpec

    def node_check(self, gpus: int) -> Outcome: ...
    def time_kill(self, pinned_bytes: int) -> Outcome: ...
    def under_torchrun(self, ranks: int) -> Outcome: ...
    def under_zrun(self, ranks: int, mode: str, faults: Sequence[str] = ()) -> Outcome: ...


def check_gpus(runs: Runs, gpus: int) -> Iterator[CheckResult]:
    """Yield each result as soon as its run has ended.

    The same training runs three times: under torchrun as the *reference*, under zrun as a *plain* unedited script, and
    with a Session that suffers faults.
    """
    yield from _check_node(runs, gpus)

    reference = runs.under_torchrun(gpus)
    if not reference.ranks:
        text = f"training under torchrun failed, so nothing else was tried: {reference.error}"
        yield CheckResult("torchrun", Severity.PROBLEM, text, _NOT_OURS)
        return

    pins = _is_on(runs.spec, "pinning")
    # The mode "pin" is a plain run that also tries to pin host memory; see `_judge_pinning`.
    plain = runs.under_zrun(gpus, "pin" if pins else "plain")
    # Weights can be compared only if two runs under torchrun agree. That is assumed until a repeat disproves it.
    repeatable = True
    if not plain.ranks:
        yield CheckResult("weights", Severity.PROBLEM, f"training under zrun failed: {plain.error}", _NO_HOOKS)
    else:
        plains, references = _repeat_if_different(runs, gpus, plain, reference)
        repeatable = all(_weights(outcome) == _weights(reference) for outcome in references)
        yield _judge_weights(plain, reference, repeatable=repeatable)
        yield _judge_step_time(plains, references)
        if pins:
            yield _judge_pinning(plain)
        else:
            yield _skipped("pinning", "pinning is off")
        if pins and plain.pinning.get("pinned"):
            yield _check_exit(runs, plain.pinning["bytes"])

    faults = _possible_faults(runs.spec)
    session = runs.under_zrun(gpus, "session", faults)
    yield from _judge_session(runs.spec, session, faults, gpus, reference if repeatable else None)

    if plain.ranks or session.ranks:
        yield _judge_contexts([plain, session], reference)


def _check_node(runs: Runs, gpus: int) -> Iterator[CheckResult]:
    if error := runs.node_check(gpus).error:
        yield CheckResult("node-check", Severity.PROBLEM, f"the node check failed: {error}", _NOT_OURS)
    else:
        yield CheckResult("node-check", Severity.OK, "computation and all-reduce work on every GPU")
    if gpus == 1:
        yield _skipped("peers", "communication between GPUs, and telling the faulty rank from others, need two GPUs")


def _repeat_if_different(
    runs: Runs, gpus: int, plain: Outcome, reference: Outcome
) -> tuple[list[Outcome], list[Outcome]]:
    """Repeat runs that differ, which may be chance. Return all finished runs under zrun, and all under torchrun."""
    plains = [plain]
    references = [reference]
    if _weights(plain) != _weights(reference) or _is_slower(plains, references):
        second_reference = runs.under_torchrun(gpus)
        if second_reference.ranks:
            references.append(second_reference)

    if _is_slower(plains, references):
        second_plain = runs.under_zrun(gpus, "plain")
        if second_plain.ranks:
            plains.append(second_plain)
    return plains, references


def _is_on(spec: JobSpec, feature: str) -> bool:
    return not is_disabled(FEATURES[feature], spec.disable_hooks)


def _skipped(subject: str, why: str) -> CheckResult:
    return CheckResult(subject, Severity.NOTE, f"not tested: {why}")


def _weights(outcome: Outcome) -> list[str]:
    return [rank["weights"] for rank in outcome.ranks]


def _step_s(outcomes: Sequence[Outcome]) -> float:
    """Return the step time of the fastest run, in which the slowest rank counts."""
    return float(min(max(rank["step_s"] for rank in outcome.ranks) for outcome in outcomes))


def _is_slower(plains: Sequence[Outcome], references: Sequence[Outcome]) -> bool:
    return _step_s(plains) - _step_s(references) > max(_SLOWER_BY * _step_s(references), _SLOWER_BY_S)


# The plain run


def _judge_weights(plain: Outcome, reference: Outcome, *, repeatable: bool) -> CheckResult:
    if not repeatable:
        text = "two runs under torchrun end with different weights, so zrun's cannot be compared"
        return CheckResult("weights", Severity.WARNING, text, "this happens without zrun: suspect a GPU or NCCL_ALGO")
    if _weights(plain) != _weights(reference):
        return CheckResult(
            "weights", Severity.PROBLEM, "an unedited script's weights differ from torchrun's", _NO_HOOKS
        )
    return CheckResult("weights", Severity.OK, "an unedited script ends with the same weights as under torchrun")


def _judge_step_time(plains: Sequence[Outcome], references: Sequence[Outcome]) -> CheckResult:
    text = f"a step takes {1e3 * _step_s(plains):.2f} ms, and {1e3 * _step_s(references):.2f} ms under torchrun"
    if _is_slower(plains, references):
        return CheckResult("step-time", Severity.WARNING, text, f"if the GPUs were otherwise idle, {_NO_DEVICE_CALLS}")
    return CheckResult("step-time", Severity.OK, text)


def _judge_pinning(outcome: Outcome) -> CheckResult:
    """Judge the trial in which rank 0 pins `bytes` of host memory and forks, as a DataLoader does.

    `child_bytes` is how much the pinning has added to the private memory of a forked child.
    """
    pinning = outcome.pinning
    if not pinning:
        return CheckResult("pinning", Severity.PROBLEM, f"pinning host memory failed: {outcome.error}", _NO_PINNING)

    gib = pinning["bytes"] / (1 << 30)
    child_mib = max(0, pinning["child_bytes"]) >> 20
    if pinning["child_bytes"] > pinning["bytes"] / 2:
        text = f"each DataLoader worker gets its own copy of pinned memory: {child_mib} MiB of {gib:.1f} GiB"
        return CheckResult("pinning", Severity.PROBLEM, text, _NO_PINNING)
    if not pinning["pinned"]:
        text = f"the driver refused to pin {gib:.1f} GiB, so saves and snapshots pause training for longer"
        return CheckResult("pinning", Severity.WARNING, text, _NO_PINNING)

    text = (
        f"pinning and filling {gib:.1f} GiB took {pinning['seconds']:.1f} s, and a forked child copied {child_mib} MiB"
    )
    if pinning["seconds"] > max(1.0, _SLOW_PINNING_S_PER_GIB * gib):
        return CheckResult(
            "pinning", Severity.WARNING, f"{text}; steps may be slow while zrun pins memory", _NO_PINNING
        )
    return CheckResult("pinning", Severity.OK, text)


def _check_exit(runs: Runs, pinned_bytes: int) -> CheckResult:
    """Time a kill. The driver must unpin a rank's snapshots before the next attempt can have its GPU."""
    outcome = runs.time_kill(pinned_bytes)
    if not outcome.pinning:
        return _skipped("exit", f"a kill could not be timed: {outcome.error}")

    exit_s = outcome.pinning["exit_s"]
    unpinned_s = outcome.pinning["unpinned_exit_s"]
    large_s = unpinned_s + max(0.0, exit_s - unpinned_s) * _LARGE_SNAPSHOTS_BYTES / pinned_bytes
    text = (
        f"a killed process exits in {unpinned_s:.2f} s, and in {exit_s:.2f} s with {pinned_bytes / (1 << 30):.1f} GiB "
        f"pinned; at that rate, {_LARGE_SNAPSHOTS_BYTES / 1e9:.0f} GB of snapshots delay a restart by {large_s:.0f} s"
    )
    if large_s > _SLOW_EXIT_S:
        return CheckResult("exit", Severity.WARNING, text, _NO_PINNING)
    return CheckResult("exit", Severity.OK, text)


# The run with a Session and faults


def _judge_session(
    spec: JobSpec, session: Outcome, faults: Sequence[str], gpus: int, reference: Outcome | None
) -> Iterator[CheckResult]:
    """Judge the recoveries, snapshots and final weights. `reference` is None if torchrun's own weights vary."""
    yield from _judge_faults(session, faults, faulty_rank=gpus - 1)
    if session.ranks:
        yield _judge_overlap(spec, session)
    if session.ranks and reference is not None:
        yield _judge_resume(session, reference, bool(faults))
    elif session.error and not faults:  # with faults, `_judge_faults` reports the failure
        yield CheckResult("resume", Severity.PROBLEM, f"training with Session failed: {session.error}", _NO_HOOKS)


def _possible_faults(spec: JobSpec) -> list[str]:
    """Return the faults from which a job with these settings is meant to recover quickly."""
    if spec.restart.policy == "never":
        return []
    ends_hangs = spec.watchdog.enabled and spec.watchdog.on_hang == "restart" and _is_on(spec, "device-monitor")
    return ["kill", "hang"] if ends_hangs else ["kill"]


class _FaultCheck(NamedTuple):
    description: str
    incident_class: str
    """The class with which zrun should report the fault."""
    remedy: str
    skip_reason: str


_FAULTS: Final = {
    "kill": _FaultCheck(
        description="a kill", incident_class="crash", remedy=_PLAIN_RESTART, skip_reason="restarts are off"
    ),
    "hang": _FaultCheck(
        description="a stuck kernel",
        incident_class="hang",
        remedy=(
            "--set watchdog.on_hang=notify only reports hangs, and "
            "--set disable_hooks=device-monitor leaves the GPU alone"
        ),
        skip_reason="these settings do not end a hang on the GPU",
    ),
}


def _judge_faults(session: Outcome, faults: Sequence[str], faulty_rank: int) -> Iterator[CheckResult]:
    """Judge whether each fault on `faulty_rank` was detected, and whether the job has recovered from it.

    Attempt 1 suffers the kill. Attempt 2 should resume, and suffers the hang. Attempt 3 should resume, and finish.
    """
    incidents = {
        incident["attempt"]: incident for incident in session.verdict.get("incidents", ()) if not incident["suspicion"]
    }
    attempts = {attempt["attempt"]: attempt for attempt in session.verdict.get("attempts", ())}

    for attempt_number, (fault, check) in enumerate(_FAULTS.items(), 1):
        description = check.description
        incident = incidents.get(attempt_number)
        was_reached = attempt_number == 1 or attempts.get(attempt_number, {}).get("resumed_from")
        resumed = attempts.get(attempt_number + 1, {}).get("resumed_from")
        is_unfinished_after_last_fault = attempt_number == len(faults) and not session.ranks

        if fault not in faults:
            yield _skipped(fault, f"{description}, because {check.skip_reason}")
        elif not was_reached:
            yield _skipped(fault, f"{description}, because the job did not get that far")
        elif incident is None or (incident["class"], incident["ranks"]) != (check.incident_class, [faulty_rank]):
            if incident:
                report = f"reported as: {incident['headline']}"
            else:
                report = f"not reported: {session.error or 'it ended'}"
            yield CheckResult(
                fault, Severity.PROBLEM, f"{description} on rank {faulty_rank} was {report}", check.remedy
            )
        elif not resumed or is_unfinished_after_last_fault:
            yield CheckResult(
                fault, Severity.PROBLEM, f"no recovery from {description}: {session.error}", _PLAIN_RESTART
            )
        else:
            text = f"{description} on rank {faulty_rank} was named, and the job resumed at step {resumed['step']}"
            yield CheckResult(fault, Severity.OK, f"{text} from {resumed['tier']}")


def _judge_overlap(spec: JobSpec, session: Outcome) -> CheckResult:
    checkpoint = spec.checkpoint
    if not (checkpoint.memory_overlap and checkpoint.memory_every != "off" and _is_on(spec, "snapshot-overlap")):
        return _skipped("overlap", "overlapped snapshots are off")

    if count := min(rank["overlapped"] for rank in session.ranks):
        text = f"overlapped snapshots were on, and {count} were verified; a job needs checkpoint.memory_overlap=true"
        return CheckResult("overlap", Severity.OK, text)
    text = "overlapped snapshots did not stay on, so training waited for its snapshots; a rank's warning says why"
    return CheckResult("overlap", Severity.WARNING, text, _NO_OVERLAP)


def _judge_resume(session: Outcome, reference: Outcome, resumed: bool) -> CheckResult:
    when = "after the restarts" if resumed else "with Session"
    if _weights(session) != _weights(reference):
        way_out = f"{_NO_OVERLAP}, --set checkpoint.memory_every=off resumes from disk, and {_NO_PINNING}"
        return CheckResult("resume", Severity.PROBLEM, f"{when}, the weights differ from torchrun's", way_out)
    return CheckResult("resume", Severity.OK, f"{when}, the weights are the same as under torchrun")


# Both runs under zrun


def _judge_contexts(outcomes: Sequence[Outcome], reference: Outcome) -> CheckResult:
    """Check that zrun adds no CUDA context. Those that torch and NCCL also create under torchrun do not count."""
    for outcome in outcomes:
        for rank, (under_zrun, under_torchrun) in enumerate(zip(outcome.ranks, reference.ranks, strict=False)):
            if extra := sorted({*under_zrun["contexts"]} - {*under_torchrun["contexts"]}):
                text = f"rank {rank} has a context on GPU {extra[0]}, which it does not have under torchrun"
                return CheckResult("contexts", Severity.PROBLEM, text, _NO_DEVICE_CALLS)

    has_one_context_each = all(len(rank["contexts"]) <= 1 for rank in reference.ranks)
    text = (
        "each GPU has one context"
        if has_one_context_each
        else "zrun adds no context to those that exist under torchrun"
    )
    return CheckResult("contexts", Severity.OK, text)
