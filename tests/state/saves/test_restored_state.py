"""What zrun has restored is compared with what the script then trains."""

import pytest
from tests.support.restart.resumed_state import RESET, adam, results, set_rate
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.restart.verify.verification import verifier_of
from zrun.state.components.train_state import TrainState

__all__ = ["install", "start"]


@pytest.mark.parametrize(
    ("after_hooks", "change", "expected"),
    [
        (False, lambda _: None, (["optimizer"], [])),
        (False, lambda one: set_rate(one, 0.5), (["optimizer"], [])),  # a loop may set it in every step
        (False, lambda one: one.optimizers[0].state.clear(), ([], [])),
        (True, lambda one: one.optimizers[0].state.clear(), ([], [RESET])),
        (True, lambda one: set_rate(one, 0.5), ([], ["the learning rate is 0.5 instead of 0.001"])),
    ],
)
def test_zruns_own_state_is_compared_as_it_was_restored(start, after_hooks, change, expected):
    attempt = adam(start(2)).train(3)
    (state := TrainState(attempt.model, attempt.optimizers)).flatten()
    verifier_of(attempt.rank).record_restored_state(state, 3)
    change(attempt)
    verifier_of(attempt.rank).check_restored(after_hooks=after_hooks)
    assert results(attempt.train()) == expected
    assert attempt.outcome[1] == [True]


def test_a_callback_that_changes_restored_weights_ends_the_job(start):
    attempt = start(2).train()
    (state := TrainState(attempt.model, attempt.optimizers)).flatten()
    verifier_of(attempt.rank).record_restored_state(state, 1)
    attempt.model[0].bias.data.zero_()
    with pytest.raises(ResumeRiskError, match=r"a callback changed 1 of 4 tensors \(.*0\.bias\)"):
        verifier_of(attempt.rank).check_restored(after_hooks=True)
