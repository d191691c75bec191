"""Large data gets a digest of the whole, and the first snapshot waits for up to a minute if that is slow."""

import numpy as np
import pytest
import torch

from zrun.capture.variables import bulk
from zrun.capture.variables.bulk_changes import Digests
from zrun.state.memory.account import time_to_earn


class Row:
    def __init__(self, number):
        self.ids = [number]


@pytest.mark.parametrize("make", [int, str, Row, torch.tensor, np.array, lambda number: {"ids": [number]}])
def test_a_change_of_one_row_is_noticed_and_remembered(make):
    rows = [make(number) for number in range(30_000)]
    assert bulk.is_large(rows)
    digests = Digests()
    digests.begin("rows", rows)
    assert digests.if_unchanged("rows", rows) == bulk.digest([make(number) for number in range(30_000)])
    before = rows[777]
    rows[777] = make(5)
    assert digests.if_unchanged("rows", rows) is None
    rows[777] = before
    assert digests.if_unchanged("rows", rows) is None


def test_a_model_among_the_rows_is_not_taken_for_data():
    with pytest.raises(bulk.NotDataError):
        bulk.digest([*range(30_000), torch.nn.Linear(1, 1)])


def test_the_first_step_only_estimates_what_a_large_data_set_costs(monkeypatch):
    monkeypatch.setattr(bulk, "digest", lambda _: pytest.fail("it was read"))
    digests = Digests()
    digests.begin("features", torch.empty(4 * 10**9, dtype=torch.uint8))
    assert digests.cost_s == pytest.approx(2)
    assert time_to_earn(digests.cost_s) == 60
