"""Compares the state that each resume begins with, and the state that the same run had at that step. Pure.

Both come from one run, so they are equal after a correct resume even if the kernels are not deterministic.

`zrun drill` runs a job without faults (`baseline`) and with faults (`disturbed`). The ranks record digests of their
state before and after updates. Suppose that attempt 2 resumes from a checkpoint of step 20. Its state before update 21
is then compared with these states of attempt 1:

    before update 21   if attempt 1 got that far
    after update 20    for the values that the baseline leaves unchanged between the two updates
"""

from collections.abc import Iterator

from zrun.core.ipc.injected_faults import OTHER_UPDATE
from zrun.drill.compare import WEIGHTS, Check, Difference
from zrun.drill.traces import RunTrace, State


def compare_restores(baseline: RunTrace, disturbed: RunTrace) -> Check:
    """Check each value, such as the digest of a model or an optimizer, with which a rank has resumed.

    It must equal what some earlier attempt had before the same update, since any of them may have written the
    checkpoint. An attempt that was stopped never came to that update. Its value after the previous update counts
    instead, if the baseline shows that the script does not change it in between.
    """
    check = Check(why_not="no restart has resumed from a step that the run has on record")
    # Both map (attempt, rank, step) to a state, which has a digest for each value's name.
    before_updates = disturbed.before_updates()
    after_updates = {(record.attempt, record.rank, record.step): record.state for record in disturbed.steps}
    unchanged = _unchanged_between_steps(baseline)

    uncompared_names: set[str] = set()
    for attempt, rank in sorted(disturbed.pids):
        # Each element is (step, name, digest).
        values = list(_first_values(before_updates, attempt, rank, disturbed.resumed_at(attempt)))
        if values:
            # The resumed rank may lack a value, such as an average that the script creates only after its first step.
            first_step, _, _ = values[0]
            previous_state = after_updates.get((attempt - 1, rank, first_step - 1), {})
            uncompared_names |= previous_state.keys() - {name for _, name, _ in values}

        for step, name, value in values:
            states = [before_updates.get((earlier, rank, step)) for earlier in range(1, attempt)]
            if name in unchanged.get((rank, step), ()):
                states += [after_updates.get((earlier, rank, step - 1)) for earlier in range(1, attempt)]
            earlier_values = [state[name] for state in states if state and name in state]
            if not earlier_values:
                uncompared_names.add(name)
                continue

            check.compared_count += 1
            if value not in earlier_values:
                check.differences.append(
                    Difference(WEIGHTS, name, step, rank, attempt, undisturbed=earlier_values[-1], disturbed=value)
                )

    check.left_out = [f"the restored {name}" for name in sorted(uncompared_names)]
    return check


def _first_values(
    states: dict[tuple[int, int, int], State], attempt: int, rank: int, resumed_at: int | None
) -> Iterator[tuple[int, str, str]]:
    """Yield the step, name and digest of each value, from before its first update after the resume.

    Usually all come from the first resumed step. But a GAN's second optimizer makes its update after the one that
    completes the step, so its state, which has OTHER_UPDATE in its name, is recorded under the following step.
    """
    # The first attempt, or one that has started over, has restored nothing.
    if not resumed_at:
        return

    steps = sorted(
        step for of_attempt, of_rank, step in states if of_attempt == attempt and of_rank == rank and step >= resumed_at
    )
    for step in steps[:2]:
        for name, value in states[attempt, rank, step].items():
            if step == steps[0] or OTHER_UPDATE in name:
                yield step, name, value


def _unchanged_between_steps(baseline: RunTrace) -> dict[tuple[int, int], set[str]]:
    """Return, by rank and step, the names of what the script leaves alone from the previous update until that one."""
    before_updates = baseline.before_updates()
    unchanged = {}
    for record in baseline.steps:
        next_step = record.step + 1
        if next_state := before_updates.get((record.attempt, record.rank, next_step)):
            unchanged[record.rank, next_step] = {name for name, _ in record.state.items() & next_state.items()}
    return unchanged
