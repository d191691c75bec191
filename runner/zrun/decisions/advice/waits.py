"""Finds which timeout has ended a hang, so that the advice can name the setting that allows a longer wait.

It is either the script's own, such as that of `init_process_group`, or one of zrun's limits. `stall` is the hang
detector's suspicion, which is None if the detector had none.
"""

import re
from typing import Final

from zrun.core.diagnosis.failure import Failure
from zrun.decisions.advice.terms import Cause, Evidence, Sign
from zrun.decisions.hang.stall_terms import advise_on_arguments
from zrun.decisions.hang.timeouts import format_seconds
from zrun.decisions.job.state import Incident
from zrun.decisions.root_cause.classify import Weight, is_collective_timeout, root_cause_weight, text_of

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


def add_wait(evidence: Evidence, incident: Incident, culprit: Failure | None) -> None:
    """Add the signs of a hang that a timeout has ended, and the setting that would allow a longer wait.

    That is the script's own timeout if a rank has reached it. Otherwise it is one of zrun's limits, which is worth
    raising only if the hang repeats and has no proof, such as a deadlock.
    """
    stall = incident.suspected
    if stall is not None and stall.group_arguments:
        evidence.cause = Cause.GROUP_ARGUMENTS
        evidence.template_values["arguments"] = advise_on_arguments(stall.group_arguments)
        return
    if stall is not None and stall.is_unconnected:
        evidence.cause = Cause.NOT_CONNECTED
        return

    waiter = find_timeout(incident)
    hang_repeats = Sign.REPEATS in evidence.signs
    if waiter is not None:
        evidence.template_values |= _describe_timeout(waiter)
    elif stall is not None and not stall.provable and hang_repeats:
        evidence.signs.add(Sign.UNPROVED)
        # `timed_out` says that a wait in a collective has exceeded its limit.
        evidence.template_values["setting"] = "watchdog.collective" if stall.timed_out else "watchdog.patience"
    else:
        return

    if stall is not None:
        # A rank that waits on purpose, as for stdin, counts as `busy` too.
        is_working = stall.busy and not stall.on_purpose
    else:
        is_working = culprit is not None and culprit.measurements.get("working", False)

    if culprit is not None and has_timed_out(culprit):
        # The blamed rank was itself only waiting, for an unknown rank. So its line is not that of the hang.
        evidence.template_values["at"] = ""
    elif is_working:
        evidence.signs.add(Sign.WORKING)


def find_timeout(incident: Incident) -> Failure | None:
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


def has_timed_out(failure: Failure) -> bool:
    """Whether the rank's own wait has timed out.

    A rank that zrun has ended (Weight.OURS) does not count, because its message may quote another rank's error.
    """
    return root_cause_weight(failure) is not Weight.OURS and is_collective_timeout(failure)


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
        # The rank has recorded no timeout for its group, so it is unknown which one has expired.
        setting = "the timeout of init_process_group, or of the call that waited"
    elif abs(seconds - group_timeout_s) >= 1:
        # The error states another timeout than the one that the rank has recorded for its group.
        setting = "the timeout of the call or the group that waited"
    return {"timeout": f" of {format_seconds(seconds)}" if seconds else "", "setting": setting}
