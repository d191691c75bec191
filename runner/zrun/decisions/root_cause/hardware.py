"""Attributes a failure to a node's hardware, from the device's error or the node's own health report."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure
from zrun.core.states import FaultClass
from zrun.decisions.root_cause.classify import Weight, root_cause_weight
from zrun.decisions.root_cause.formatting import describe_symptom
from zrun.decisions.root_cause.verdict import Verdict

_SYMPTOM_CODES: Final = frozenset(
    {ErrorCode.DEVICE_ERROR, ErrorCode.DEVICE_PEER_ACCESS, ErrorCode.NETWORK_ADAPTER, ErrorCode.NATIVE_ABORT}
)
_SYMPTOM_SIGNALS: Final = frozenset({"SIGSEGV", "SIGBUS", "SIGILL", "SIGABRT"})


def attribute_to_hardware(verdict: Verdict, failures: Sequence[Failure], unhealthy: Mapping[str, str]) -> Verdict:
    """Reclassify the verdict if hardware explains it. `unhealthy` maps the attempt's nodes to their problems."""
    if verdict.failure is not None and verdict.failure.code == ErrorCode.DEVICE_HARDWARE:
        return replace(verdict, fault=FaultClass.HARDWARE)
    if not is_hardware_symptom(verdict):
        return verdict

    # A device's error spreads to its peers, which may report it first.
    if device_failure := next((failure for failure in failures if failure.code == ErrorCode.DEVICE_HARDWARE), None):
        return blame_node(verdict, device_failure.node, device_failure.headline())

    # If the verdict names a culprit, only that node's health counts. Otherwise blame the first unhealthy one by name.
    node = verdict.node if names_culprit(verdict) else min(unhealthy, default=None)
    if node is not None and node in unhealthy:
        return blame_node(verdict, node, unhealthy[node])
    return verdict


def is_hardware_symptom(verdict: Verdict) -> bool:
    """Return whether bad hardware could plausibly cause this. The script's own exceptions do not qualify."""
    failure = verdict.failure
    if failure is not None and failure.growth is not None:
        return False  # a measured leak already explains the failure
    if verdict.fault is FaultClass.HANG:
        return True
    if verdict.fault is not FaultClass.CRASH or failure is None:
        return False
    return failure.code in _SYMPTOM_CODES or failure.signal in _SYMPTOM_SIGNALS or _only_reports_lost_peer(failure)


def names_culprit(verdict: Verdict) -> bool:
    """Return whether the verdict's node caused the failure, and was not merely the first to notice it."""
    return verdict.node is not None and (verdict.failure is None or not _only_reports_lost_peer(verdict.failure))


def _only_reports_lost_peer(failure: Failure) -> bool:
    return root_cause_weight(failure) is Weight.ECHO


def blame_node(verdict: Verdict, node: str, problem: str) -> Verdict:
    """Return a hardware verdict that keeps the original one as its symptom."""
    if node != verdict.node:
        # The ranks that the verdict has named were only victims of that other node.
        verdict = replace(verdict, node=node, rank=None, failure=None, alike=())
    return replace(
        verdict,
        fault=FaultClass.HARDWARE,
        paths=(),
        headline=f"node {node}: {problem}",
        reasons=(describe_symptom(verdict.headline), *verdict.reasons),
    )
