"""Matches a verdict against the job's `restart.rules`."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from zrun.core.states import FaultClass
from zrun.core.strings.pattern import Pattern
from zrun.decisions.root_cause.verdict import Verdict
from zrun.spec.job import Rule


@dataclass(frozen=True, slots=True)
class Match:
    """A matching rule's action and its description."""

    do: Literal["fail", "restart"]
    what: str


def first_match(rules: Sequence[Rule], verdict: Verdict) -> Match | None:
    for rule in rules:
        description = _matches(rule, verdict)
        if description:
            return Match(rule.do, description)
    return None


def first_match_of_class(rules: Sequence[Rule], fault: FaultClass) -> Rule | None:
    """Return the rule for a restart that no failure has caused, such as one for a preemption."""
    return next((rule for rule in rules if rule.fault == fault), None)


def _matches(rule: Rule, verdict: Verdict) -> str:
    """Describe the rule's condition if the verdict meets it, or else return ""."""
    failure = verdict.failure
    if rule.fault is not None:
        return f"class {rule.fault}" if rule.fault == verdict.fault else ""
    if failure is None:
        return ""
    if rule.exit_code is not None:
        return f"exit code {rule.exit_code}" if failure.exit_code == rule.exit_code else ""
    if rule.signal is not None:
        return (
            f"signal {rule.signal}" if _normalize_signal(rule.signal) == _normalize_signal(failure.signal or "") else ""
        )
    if rule.regex is not None:
        text = "\n".join([failure.exception or "", failure.message or "", failure.traceback or "", *failure.last_lines])
        return f"regex {rule.regex}" if Pattern(rule.regex).search(text) else ""
    return ""


def _normalize_signal(signal: str) -> str:
    return signal.upper().removeprefix("SIG")
