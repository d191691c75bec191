"""A Session's checks run no code of a tensor subclass, and their own errors only warn."""

import weakref
from collections import UserDict
from contextlib import suppress
from unittest.mock import Mock, patch

import pytest
import torch
import torch.distributed as dist
from tests.state.session.epoch_loops import CrashError, attempt, wait_for_save
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from zrun.core.errors import UsageError
from zrun.state.components.train_state import TrainState
from zrun.state.session.finite_weights import has_finite_weights
from zrun.state.session.split_check import check_split
from zrun.watch.rank.context import RankContext
from zrun.worker import Session

ROWS = torch.arange(8 * 1024.0).view(8, 1024)


@pytest.fixture(autouse=True)
def _destroy_group():
    yield
    if dist.is_initialized():
        dist.destroy_process_group()


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)


class Images(torch.Tensor):
    calls = []  # noqa: RUF012

    @classmethod
    def __torch_function__(cls, function, _types, args=(), kwargs=None):
        cls.calls.append(function)
        with torch._C.DisableTorchFunctionSubclass():
            return function(*args, **kwargs or {})


class Unlisted(UserDict):
    def __iter__(self):
        raise NotImplementedError


def train_across_a_crash(folder, data, wrap):
    """Return each step's output, and the warnings."""
    outputs = []
    with patch.object(RankContext, "warn") as warn:
        for crashes in (True, False):
            torch.manual_seed(0)
            model = nn.Linear(1024, 1)
            loader = DataLoader(data, 2, collate_fn=lambda rows: wrap(torch.stack(rows)))
            with attempt(folder), suppress(CrashError), Session(model, data=loader) as run:
                for batch in run.steps(4):
                    if crashes and run.step == 3:
                        wait_for_save(run)
                        raise CrashError
                    outputs.append(model(batch["x"]).tolist())
                    if run.step == 2:
                        run.save()
    return outputs, [call.args[0] for call in warn.call_args_list]


@pytest.mark.parametrize("data", [ROWS, Stream()], ids=["indexed", "stream"])
def test_only_the_script_uses_a_batch_of_a_subclass(tmp_path, data):
    Images.calls.clear()
    result = train_across_a_crash(tmp_path / "subclass", data, lambda rows: {"x": rows.as_subclass(Images)})
    assert result == train_across_a_crash(tmp_path / "plain", data, lambda rows: {"x": rows})
    assert Images.calls == [nn.functional.linear] * 4


@pytest.mark.disables_hooks
@pytest.mark.parametrize("data", [ROWS, Stream()], ids=["indexed", "stream"])
def test_a_batch_that_cannot_be_read_is_trained_on_saved_and_resumed(tmp_path, data):
    outputs, warnings = train_across_a_crash(tmp_path / "unlisted", data, lambda rows: Unlisted(x=rows))
    assert outputs == train_across_a_crash(tmp_path / "plain", data, lambda rows: {"x": rows})[0]
    assert warnings
    assert all("was disabled after an error (NotImplementedError" in warning for warning in warnings)


@pytest.mark.parametrize(
    ("digests", "warns"),
    [
        ([(0, 1, 7), (1, 1, 7)], True),
        ([(0, 1, 7), (1, 1, 8)], False),
        ([(0, 1, None), (1, 1, None)], False),
        ([(0, None, 7), (1, None, 7)], False),
        ([(0, 1, 7), (0, None, 7), (1, 2, 8), (1, 2, 8)], False),
    ],
)
def test_a_missing_digest_is_neither_equal_nor_different(digests, warns):
    context = Mock(rank=0)
    check_split(context, 2, digests)
    assert context.warn.called == warns


def test_a_split_replica_is_found_without_the_batches():
    with pytest.raises(UsageError, match="one model replica"):
        check_split(Mock(), 2, [(0, 1, None), (0, 2, None), (1, None, None), (1, None, None)])


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
@pytest.mark.parametrize(("value", "is_finite"), [(6e4, True), (torch.nan, False), (-torch.inf, False)])
def test_one_weight_decides_whether_a_loss_was_discarded(dtype, value, is_finite):
    model = nn.Linear(40, 40, dtype=dtype)
    model.weight.data.fill_(6e4)[17, 3] = value
    model.bias.requires_grad_(False).fill_(-torch.inf)  # a constant mask
    state = TrainState(model)
    assert has_finite_weights(weakref.ref(state)) == is_finite


def test_weights_that_cannot_be_read_do_not_count_as_finite():
    state = TrainState()
    assert not has_finite_weights(weakref.ref(state))
