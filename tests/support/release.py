"""Chooses the long tests of `./tests/run --release`.

A *table* is a test with parameters, and each of its ids is a *row*.
"""

import statistics
from collections import defaultdict

BUDGET_S = 90 * 60 * 3
"""The long tests get what CI leaves of two hours, on each of three workers."""
UNMEASURED_S = 30.0


def function_of(test):
    return test.partition("[")[0]


def group_rows(tests):
    tables = defaultdict(list)
    for test in tests:
        if "[" in test:
            tables[function_of(test)].append(test)
    return dict(tables)


def estimate_durations(tests, measured):
    """A row that was never measured counts as the mean of its table's other rows."""
    means = {table: statistics.mean(map(measured.get, rows)) for table, rows in group_rows(measured).items()}
    return {test: measured.get(test, means.get(function_of(test), UNMEASURED_S)) for test in tests}


def choose(durations, *, in_ci, groups, budget_s=BUDGET_S):
    """Return the long tests to run, out of the keys of `durations`.

    Each group and each table gets its shortest test, unless one of its tests runs already. That holds even beyond the
    budget. What remains of the budget goes to the shortest other tests.
    """

    def by_duration(test):
        return durations[test], test

    chosen = set(in_ci)
    tables = group_rows([*in_ci, *durations]).values()
    for group in [*sorted(groups, key=len), *tables]:  # a group of one leaves no choice, and may cover a larger one
        if chosen.isdisjoint(group):
            chosen.add(min(group, key=by_duration))
    chosen -= set(in_ci)

    remaining_s = budget_s - sum(durations[test] for test in chosen)
    for test in sorted(durations.keys() - chosen, key=by_duration):
        remaining_s -= durations[test]
        if remaining_s < 0:
            break
        chosen.add(test)
    return chosen
