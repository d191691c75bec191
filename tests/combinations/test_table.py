"""The table has every pair of values that can occur."""

from itertools import combinations, product

from tests.combinations.table import FACTORS, IMPOSSIBLE, TASK_ROWS, rows


def test_the_only_missing_pairs_are_those_with_a_reason():
    missing = set()
    for first, second in combinations(FACTORS, 2):
        present = {(getattr(row, first), getattr(row, second)) for row in rows()}
        missing |= set(product(FACTORS[first], FACTORS[second])) - present
    assert missing == set(IMPOSSIBLE)


def test_no_table_could_be_shorter():
    """If a new value makes this fail, look for another SEED."""
    sizes = sorted(len(values) for values in FACTORS.values())
    assert len(rows()) - len(TASK_ROWS) == sizes[-1] * sizes[-2]
    assert len(TASK_ROWS) == sizes[-1]
