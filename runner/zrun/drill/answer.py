"""Answers whether the job resumes exactly, and tells a wrong resume from a script that never repeats itself. Pure.

`zrun drill` runs a job without faults (the *baseline*), with faults (the *disturbed* run) and, if those two differ,
without faults again (the *control*). It compares *aspects* of each step: samples, learning rates, losses and weights.
"""

from dataclasses import dataclass
from enum import StrEnum

from zrun.drill.compare import EQUAL, LOSSES, WEIGHTS, Check, Comparison, Difference
from zrun.drill.traces import RunTrace


class Resume(StrEnum):
    """The values are part of the JSON report."""

    EXACT = "exact"
    WRONG = "wrong"
    NONDETERMINISTIC = "nondeterministic"
    """Two runs of the script differ even without a fault, and a resume adds no other kind of difference."""
    STARTED_OVER = "started over"
    UNKNOWN = "unknown"
    """There was no restart, the run did not get to its end, or not all weights were compared."""


@dataclass(frozen=True, slots=True)
class Answer:
    resume: Resume
    resume_difference: Difference | None = None
    """The first difference that the resume has caused."""
    chance_difference: Difference | None = None
    """The first difference between two runs that no fault had disturbed."""


def _blame(compared: Comparison, control: Comparison | None) -> Answer:
    """Blame the resume only for an aspect that is equal wherever no fault has interfered.

    For example, if the control's losses differ from the baseline's, other losses after a resume prove nothing. Other
    samples still do.
    """
    # The first attempt has not resumed from a fault, so it can differ only by chance.
    chance_differences = [difference for difference in compared.differences if difference.attempt == 1]
    chance_differences += control.differences if control is not None else ()
    varying_aspects = {difference.what for difference in chance_differences}
    if varying_aspects & {LOSSES, WEIGHTS}:  # each changes the other
        varying_aspects |= {LOSSES, WEIGHTS}

    resume_difference = next(
        (difference for difference in compared.differences if difference.what not in varying_aspects), None
    )
    first_by_chance = min(chance_differences, key=lambda difference: difference.step, default=None)
    if resume_difference is not None:
        return Answer(Resume.WRONG, resume_difference, first_by_chance)
    return Answer(Resume.NONDETERMINISTIC if chance_differences else Resume.UNKNOWN, None, first_by_chance)


def judge_resume(
    disturbed: RunTrace,
    compared: Comparison,
    control: Comparison | None,
    *,
    finished: bool,
    restores: Check | None = None,
    files: Check | None = None,
) -> Answer:
    """Judge the resume by the restored states first, then by the steps, and then by the saved files.

    `compared` is the comparison of the disturbed run with the baseline, and `control` that of a second undisturbed run.
    `finished` says that the disturbed run got to its end. `restores` compares each restored state with the one that
    was saved, and `files` compares the files that the two runs have saved.
    """
    if restores is not None and restores.differences:  # chance has no part in that
        return Answer(Resume.WRONG, restores.differences[0], _blame(compared, control).chance_difference)
    if compared.differences:
        blame = _blame(compared, control)
        # Attempt 0 marks something that the disturbed run never did, which proves nothing if that run ended early.
        is_cut_short = not finished and blame.resume_difference is not None and blame.resume_difference.attempt == 0
        return Answer(Resume.UNKNOWN) if is_cut_short else blame

    restarts = [attempt for attempt in disturbed.first_step_by_attempt if attempt > 1]
    if not restarts or not finished:
        return Answer(Resume.UNKNOWN)
    if files is not None and files.differences:
        return Answer(Resume.WRONG, files.differences[0])
    if not any(map(disturbed.resumed_at, restarts)):
        return Answer(Resume.STARTED_OVER)

    # No difference was found, but that proves an exact resume only if all weights were compared.
    if compared.outcome_by_aspect[WEIGHTS] != EQUAL:
        return Answer(Resume.UNKNOWN)
    has_uncompared_weights = any(gap.startswith(WEIGHTS) for gap in compared.coverage_gaps)
    return Answer(Resume.UNKNOWN if has_uncompared_weights else Resume.EXACT)
