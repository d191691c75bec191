"""Tells the exit status of a command from a crash. With zrun in front of it, a command may end as it chooses."""

from dataclasses import replace

from zrun.core.diagnosis.failure import FailureKind
from zrun.core.states import FaultClass
from zrun.decisions.root_cause.verdict import Verdict
from zrun.spec.job import JobSpec


def attribute_to_exit(verdict: Verdict, spec: JobSpec) -> Verdict:
    """Return the verdict as an exit, if the command has ended with a status and without an exception or a signal."""
    failure = verdict.failure
    if not spec.is_typed_command or failure is None or failure.kind is not FailureKind.EXITED or not failure.exit_code:
        return verdict
    if failure.rank > 0:  # one that the command has added
        return verdict
    return replace(verdict, fault=FaultClass.EXIT, headline=f"the command exited with status {failure.exit_code}")
