"""A resumed Lightning job knows how far its script has moved its stream."""

from types import SimpleNamespace

import pytest
import torch
from tests.golden.records.conftest import each_release, last_checkpoint

from zrun.integrations.lightning.stream_offsets import StreamOffsets
from zrun.restart.resume import call_history
from zrun.state.resume import checkpoint_positions
from zrun.state.tensors.values import decode

pytestmark = each_release("records-offsets", since=(0, 8))


def find_offset(position, *, first, row):
    """The stream has been created with `first`, and begins with `row`."""
    offsets = StreamOffsets([SimpleNamespace(first=first)])
    offsets.restore(position["stream_offsets"], may_have_moved=True)
    return offsets.find(position["reader"]["batches"], torch.full((1, 4), float(row)))


@pytest.fixture
def position(run):
    with last_checkpoint(run) as source:
        return decode(source.values["extra:fit-data"], source.read_whole_tensor)


def test_a_known_batch_shows_where_the_stream_begins(position):
    assert find_offset(position, first=4, row=0) == 0
    assert find_offset(position, first=0, row=4) == 4
    assert find_offset(position, first=0, row=6) == 6


def test_after_an_unknown_batch_the_streams_attributes_decide(position):
    assert find_offset(position, first=0, row=99) == 0
    assert find_offset(position, first=4, row=99) == 4


def test_lightnings_checkpoint_has_a_position_in_a_stream_without_state(ledger):
    (training,) = call_history.read_training_records(ledger.read_earlier_attempts(), rank=0)
    position = checkpoint_positions.load(SimpleNamespace(id=training.id, gather=lambda value: [value]), 4)
    assert position["place"] == [0, 4]
    assert [find_offset(position, first=0, row=row) for row in (0, 4)] == [0, 4]
