"""A drill compares the final state by its named parts."""

from pathlib import Path

import torch
from tests.support.restart.drill import Rank, _hooks_are_taken_away

from zrun.state.components.train_state import TrainState

__all__ = ["_hooks_are_taken_away"]


def test_the_state_at_the_end_is_reported_by_name_and_changes_with_one_bit(tmp_path: Path) -> None:
    one = Rank(tmp_path)
    train_state = TrainState(one.layer, one.optimizer)
    assert one.rank.drill_tracer is not None
    one.rank.drill_tracer.record_final_state(1, *train_state.flatten())
    with torch.no_grad():
        one.layer.bias.view(torch.int32)[0] ^= 1
    one.rank.drill_tracer.record_final_state(1, *train_state.flatten())
    before, after = (line["state"] for line in one.lines()[1:])
    assert {name for name in before if before[name] != after[name]} == {"model/bias@0:1"}
