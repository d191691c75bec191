"""Counting optimizer steps in scripts without a Session."""

import gc
import sys
import threading
from typing import Any

import pytest
import torch
from tests.support.watch.steps import Rank, rank
from tests.worker.hooked import install
from torch import nn

from zrun.core.ipc.heartbeat import AFTER_TRAINING, Phase

__all__ = ["install", "rank"]


def sgd(**options: Any) -> Any:
    layer = nn.Linear(4, 1)
    layer(torch.rand(2, 4)).sum().backward()
    return torch.optim.SGD(layer.parameters(), lr=0.1, **options)


def test_an_optimizers_steps_are_the_steps_and_the_first_one_ends_the_setup(rank: Rank) -> None:
    one = sgd()
    assert rank.read().phase is Phase.SETUP
    for done in range(1, 4):
        one.step()
        assert (rank.done, rank.read().step, rank.read().phase) == (done, done + 1, Phase.STEP)


def test_train_is_unhooked_under_a_framework_and_still_ends_a_later_evaluation(rank: Rank, install: Any) -> None:
    unhooked = nn.Module.train
    install(rank.rank, "eval-mode")
    model = nn.Linear(4, 1)
    rank.framework.on_train_begin(0, None)
    model.train()
    assert nn.Module.train is unhooked
    rank.framework.on_train_end()

    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer.step()
    model.eval()
    assert rank.read().phase is Phase.EVAL
    model.train()
    assert rank.read().phase is Phase.STEP


def test_of_two_optimizers_the_one_that_steps_more_often_counts(rank: Rank) -> None:
    critic, generator = sgd(), sgd()
    for _ in range(4):
        for _ in range(5):
            critic.step()
        generator.step()
    assert rank.done == 20


def test_two_optimizers_a_step_are_one_step(rank: Rank) -> None:
    one, two = sgd(), sgd()
    for _ in range(6):
        one.step()
        two.step()
    assert rank.done == 6


def test_a_hundred_optimizers_of_one_parameter_each_are_one_step(rank: Rank) -> None:
    many = [sgd() for _ in range(100)]
    for _ in range(3):
        for one in many:
            one.step()
    assert rank.done == 3


def test_a_recreated_optimizer_continues_the_step_count(rank: Rank) -> None:
    for _ in range(3):
        one = sgd()
        one.step()
        one.step()
        del one
    assert rank.done == 6


def test_an_optimizer_within_an_optimizer_is_one_step(rank: Rank) -> None:
    class Outer(torch.optim.Optimizer):
        def __init__(self) -> None:
            self.inner = sgd()
            super().__init__(self.inner.param_groups[0]["params"], {})

        def step(self, closure: Any = None) -> None:  # type: ignore[override]
            self.inner.step()
            self.inner.step()

    outer = Outer()
    for _ in range(4):
        outer.step()
    assert rank.done == 4


def test_a_step_that_raised_is_none_and_the_next_one_counts(rank: Rank) -> None:
    class Fussy(torch.optim.SGD):
        fails = True

        def step(self, closure: Any = None) -> None:  # type: ignore[override]
            if self.fails:
                raise RuntimeError("out of memory")

    fussy = Fussy(nn.Linear(1, 1).parameters(), lr=0.1)
    with pytest.raises(RuntimeError, match="out of memory"):
        fussy.step()
    assert rank.done == 0
    fussy.fails = False
    fussy.step()
    assert rank.done == 1
    fussy.fails = True
    with pytest.raises(RuntimeError, match="out of memory"):
        fussy.step()
    del fussy
    sgd().step()
    assert rank.done == 2, "the one that never ended is gone"


def test_lbfgs_evaluates_its_closure_many_times_in_one_step(rank: Rank) -> None:
    layer, data = nn.Linear(4, 1), torch.rand(8, 4)
    lbfgs = torch.optim.LBFGS(layer.parameters(), max_iter=5)

    def closure() -> float:
        lbfgs.zero_grad()
        loss = layer(data).square().mean()
        loss.backward()
        return float(loss.detach())

    for _ in range(2):
        lbfgs.step(closure)  # type: ignore[no-untyped-call]
    assert rank.done == 2


@pytest.mark.disables_hooks
def test_an_optimizer_that_cannot_be_tracked_warns_and_does_not_break_the_step(
    rank: Rank, capsys: pytest.CaptureFixture[str]
) -> None:
    class Odd(torch.optim.SGD):
        __hash__ = None  # type: ignore[assignment]

        def __eq__(self, other: object) -> bool:
            return True

    odd = Odd(nn.Linear(1, 1).parameters(), lr=0.1)
    for _ in range(3):
        odd.step()
    assert capsys.readouterr().err.count("step counter was disabled") == 1


def test_a_frameworks_step_wins_even_after_a_resume_and_optimizers_only_show_progress(rank: Rank) -> None:
    rank.framework.on_train_begin(10, 30)
    assert (rank.read().phase, rank.read().total_steps) == (Phase.FIRST_STEP, 30)
    rank.framework.on_step_begin(11)
    assert rank.read().step == 11
    before = rank.read().progress_count
    one = sgd()
    for _ in range(4):
        one.step()  # four updates within one step of the framework
    assert (rank.done, rank.read().progress_count - before) == (0, 4)
    rank.framework.on_step_end(11)
    assert (rank.done, rank.read().phase) == (11, Phase.STEP)
    rank.framework.on_train_end()
    assert (rank.read().phase, rank.read().phase_name) == (Phase.OWN, AFTER_TRAINING)


def test_a_second_training_in_one_script_keeps_counting(rank: Rank) -> None:
    for _ in range(2):
        rank.framework.on_train_begin(0, 5)
        for step in range(1, 6):
            rank.framework.on_step_begin(step)
            rank.framework.on_step_end(step)
        rank.framework.on_train_end()
    assert (rank.done, rank.read().total_steps) == (10, 10)
    sgd().step()
    assert (rank.done, rank.read().phase) == (11, Phase.STEP), "then a loop of the script's own"


def test_when_the_optimizer_is_gone_its_training_is_over_until_another_steps(rank: Rank) -> None:
    one, other = sgd(), sgd()
    one.step()
    rank.rank.poll(at_boundary=False)
    assert rank.read().phase is Phase.STEP
    del one
    gc.collect()
    rank.rank.poll(at_boundary=False)
    assert (rank.read().phase, rank.read().phase_name) == (Phase.OWN, AFTER_TRAINING)
    other.step()
    rank.rank.poll(at_boundary=False)
    assert (rank.read().phase, rank.done) == (Phase.STEP, 2)


def test_the_thread_whose_optimizer_steps_is_the_one_that_trains(rank: Rank) -> None:
    def train() -> None:
        seen.append(rank.training.in_training_thread())
        sgd().step()
        seen.append(rank.training.in_training_thread())

    seen: list[bool] = []
    other = threading.Thread(target=train)
    other.start()
    other.join()
    assert [*seen, rank.training.in_training_thread()] == [False, True, True]


def test_nothing_is_counted_where_a_session_counts(rank: Rank) -> None:
    rank.training.use_session()
    sgd().step()
    rank.framework.on_train_begin(0, 5)
    rank.framework.on_step_begin(1)
    rank.framework.on_step_end(1)
    assert (rank.done, rank.read().step, rank.read().phase) == (0, 0, Phase.SETUP)


@pytest.mark.parametrize("phase", [Phase.BOOT, Phase.SETUP, Phase.FIRST_STEP])
def test_a_completed_step_ends_every_start_up_phase(rank: Rank, phase: Phase) -> None:
    rank.rank.enter_phase(phase)
    sgd().step()
    assert (rank.done, rank.read().phase) == (1, Phase.STEP)


def test_importing_a_torch_that_a_standby_has_hidden_is_no_boot(rank: Rank, install: Any) -> None:
    install(rank.rank, "boot-phase")
    with pytest.MonkeyPatch.context() as patch:
        patch.delitem(sys.modules, "torch")
        sys.audit("import", "torch", None, sys.path, sys.meta_path, sys.path_hooks)
    assert rank.read().phase is Phase.SETUP
