"""Retells the records of events.jsonl as what happened to the job, without the coordinator's internal records.

A record is named by one of three keys: `event` for an input of the job's state machine, `decision` for its output, or
`remark`. Events are hidden unless _WORDING has a sentence for them. Other records are shown unless they are _INTERNAL.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from zrun.cli.output.console import format_duration, size
from zrun.core.states import ReasonCode, name_fault
from zrun.core.strings.formatting import format_list, truncate
from zrun.decisions.views.account import describe_skipped, name_skipped, without_cause
from zrun.migrations.wording import upgrade_logged_decision

_Record = dict[str, Any]
_INTERNAL: Final = frozenset(
    {"order", "incident-updated", "attempt-ordered", "attempt-over", "cause-certain", "decision", "finished"}
    | {"budgets-refilled", "patience-over", "checkpoints-pruned", "store-moved", "submitted-again"}
)
"""Decisions that are bookkeeping, or that the job's next state repeats. Unknown decisions are shown."""
_HIDDEN_KEYS: Final = frozenset(
    {"n", "ts", "at", "because", "event", "decision", "remark", "job", "reason_code", "has_paths"}
)
_EMPTY: Final[tuple[Any, ...]] = (None, "", [], {}, False)
_WORDING: Final[dict[str, Callable[[_Record], str]]] = {
    "Submitted": lambda _: "submitted",
    "CoordinatorStarted": lambda _: "the coordinator started",
    "NodeSilent": lambda record: f"node {record['node']} fell silent",
    "NodesChecked": lambda record: f"node check: {record['summary']}{_bandwidths(record.get('bandwidths', ()))}",
    "checkpoint": lambda record: (
        f"saved step {record['step']} ({size(record['bytes'])} in {format_duration(record['seconds'])})"
    ),
    "save-asked": lambda record: f"save requested{record['who']}",
    "save-failed": lambda record: f"the save of step {record['step']} failed: {record['error']}",
    "checkpoint-passed-over": lambda record: f"checkpoint skipped: {record['path']}: {record['reason']}",
    "quarantined": lambda record: describe_skipped(record["batch"]),
    "bad-loss": lambda record: f"the loss became {record['value']} at step {record['step']} on rank {record['rank']}",
    "rolled-back": lambda record: f"going back to step {record['step']}, batches to skip: {record['skipped_batches']}",
    "quarantine-lifted": lambda record: f"{name_skipped(record['batch'])} is no longer skipped",
    "node-excluded": lambda record: f"node {record['node']} is excluded: {record['why']}",
    "node-readmitted": lambda record: f"node {record['node']} is taken back: {record['why']}",
    "nodes-given-up": lambda record: f"the new launch no longer waits for {format_list(record['nodes'], 6)}",
    "node-struck": lambda record: f"node {record['node']} is blamed for {record['why']}",
}


class Story:
    """Turns a job's records, given in order, into lines. It omits an incident's cause where later states repeat it."""

    def __init__(self) -> None:
        self._cause = ""
        self._state = ""

    def format_record(self, record: _Record) -> str:
        """Return the record's line, or "" if it adds nothing."""
        name = record_name(record)
        try:
            if name in _WORDING:
                return _WORDING[name](record)
            if name in {"state", "incident-opened", "incident-closed"}:
                return self._tell_incident_or_state(name, upgrade_logged_decision(record))
        except (KeyError, TypeError):
            pass  # a record of another version is shown as it is
        if "event" in record or name in _INTERNAL:
            return ""
        return f"{name.replace('-', ' ')}  {format_fields(record)}".rstrip()

    def _tell_incident_or_state(self, name: str, record: _Record) -> str:
        """Return the line for a new incident or state. A state's line omits the cause that the incident's has given."""
        if name == "incident-opened":
            self._cause = record["headline"]
            # This headline already says what kind of incident it is.
            if record["has_paths"]:
                return f"incident {record['incident']}: {self._cause}"
            kind = "pause" if record["suspicion"] else name_fault(record["class"])
            return f"incident {record['incident']} ({kind}): {record['headline']}"
        if name == "incident-closed":
            return ""  # the job's state says how it ended

        previous_state = self._state
        self._state = record["state"]
        reason = without_cause(record["reason"], self._cause)
        # An empty reason, or the routine wait for the ranks, adds nothing. So only a change of state is shown.
        if not reason or record["reason_code"] in (ReasonCode.AWAITING_EXITS, ReasonCode.AWAITING_CLEANUP):
            return "" if previous_state == self._state else self._state
        return f"{self._state}: {reason}"


def record_name(record: _Record) -> str:
    return str(record.get("event") or record.get("decision") or record.get("remark") or "")


def format_fields(record: _Record) -> str:
    """`node=a attempt=1`. A suspicion lists its reasons under `because`, which is otherwise an event number."""
    fields = {key: value for key, value in record.items() if key not in _HIDDEN_KEYS and value not in _EMPTY}
    if record.get("because") and not isinstance(record["because"], int):
        fields["because"] = record["because"]
    return " ".join(f"{key}={truncate(str(value), 200)}" for key, value in fields.items())


def _bandwidths(pairs: Sequence[Sequence[Any]]) -> str:
    """List the node check's slowest pairs. Each pair is [first node, second node, bytes per second]."""
    ordered = sorted(pairs, key=lambda pair: pair[2])
    texts = [f"{first} with {second} {size(rate)}/s" for first, second, rate in ordered]
    return f"; bandwidth: {format_list(texts, 6)}" if texts else ""
