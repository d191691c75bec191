"""Compares the state that each resume begins with, and the state that the same run had at that step. Pure.

Both come from one run, so they are equal after a correct resume even if the kernels are not deterministic.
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
    before_updates = disturbed.before_updates()
    after_updates = {(record.attempt, record.rank, record.step): record.state for record in disturbed.steps}
    unchanged = _unchanged_between_steps(baseline)

    left_out: set[str] = set()
    for attempt, rank in sorted(disturbed.pids):
        values = list(_first_values(before_updates, attempt, rank, disturbed.resumed_at(attempt)))
        if values:  # such as an average that the script creates only after its first step
            had = after_updates.get((attempt - 1, rank, values[0][0] - 1), {})
            left_out |= had.keys() - {name for _, name, _ in values}

        for step, name, value in values:
            states = [before_updates.get((earlier, rank, step)) for earlier in range(1, attempt)]
            if name in unchanged.get((rank, step), ()):
                states += [after_updates.get((earlier, rank, step - 1)) for earlier in range(1, attempt)]
            earlier_values = [state[name] for state in states if state and name in state]
            check.compared += bool(earlier_values)
            if not earlier_values:
                left_out.add(name)
            elif value not in earlier_values:
                check.differences.append(Difference(WEIGHTS, name, step, rank, attempt, earlier_values[-1], value))

    check.left_out = [f"the restored {name}" for name in sorted(left_out)]
    return check


def _first_values(
    states: dict[tuple[int, int, int], State], attempt: int, rank: int, resumed_at: int | None
) -> Iterator[tuple[int, str, str]]:
    """Yield the step, name and digest of each value, from before its first update after the resume.

    A GAN's second optimizer has that update in the following step.
    """
    steps = sorted(key[2] for key in states if key[:2] == (attempt, rank) and resumed_at and key[2] >= resumed_at)
    for step in steps[:2]:
        values = states[attempt, rank, step].items()
        yield from ((step, name, value) for name, value in values if step == steps[0] or OTHER_UPDATE in name)


def _unchanged_between_steps(baseline: RunTrace) -> dict[tuple[int, int], set[str]]:
    """Return, by rank and step, the names of what the script leaves alone from the previous update until that one."""
    before_updates = baseline.before_updates()
    return {
        (record.rank, record.step + 1): {name for name, _ in record.state.items() & following.items()}
        for record in baseline.steps
        if (following := before_updates.get((record.attempt, record.rank, record.step + 1)))
    }
