"""Where a Lightning script's stream is taken to begin after a restart."""

from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.extended


def restart(earlier, skip, first_batch=None, *, may_have_moved=True):
    from zrun.integrations.lightning.stream_offsets import StreamOffsets

    offsets = StreamOffsets([SimpleNamespace(skip=skip)])
    offsets.restore(earlier and earlier.state_dict("batch 231"), may_have_moved=may_have_moved)
    return offsets, offsets.find(230, first_batch)


def test_new_settings_begin_at_the_checkpoint_and_known_ones_where_they_did():
    first, offset = restart(None, 0)
    assert offset == 0
    first.note_checkpoint(100, None)
    second, offset = restart(first, 800)
    assert offset == 100

    second.note_checkpoint(200, None)
    assert [restart(second, skip)[1] for skip in (0, 800, 1600)] == [0, 100, 200]
    assert restart(second, 1600, may_have_moved=False)[1] == 0
    second.begin_epoch(None)
    assert [restart(second, skip)[1] for skip in (800, 1600)] == [0, 0]


@pytest.mark.parametrize("skip", [0, 800])
@pytest.mark.parametrize("offset", [0, 100, 230])
def test_a_known_first_batch_outranks_the_settings(skip, offset):
    first, _ = restart(None, 0)
    first.begin_epoch("batch 1")
    first.note_checkpoint(100, "batch 101")
    assert restart(first, skip, f"batch {offset + 1}")[1] == offset


@pytest.mark.parametrize(("start", "batch"), [("same", "same"), (None, "same"), (object(), object())])
def test_batches_that_cannot_be_told_apart_move_nothing(start, batch):
    first, _ = restart(None, 0)
    first.begin_epoch(start)
    first.note_checkpoint(100, batch)
    assert restart(first, 0, batch)[1] == 0
