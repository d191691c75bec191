"""A Session with its memory tier, over several attempts in one process."""

import errno
import mmap
import os
import shutil
import threading
import time
from contextlib import suppress
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file

from zrun.core.errors import CheckpointError
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import RankMemory, StopKind, create_heartbeat
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS, read_sealed
from zrun.formats.checkpoint.drafts import Draft
from zrun.formats.checkpoint.verify import verify
from zrun.state.disk import save
from zrun.state.node import Node
from zrun.state.saves.saving import CheckpointManager
from zrun.state.snapshot.persist import persist_newest
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import Slot
from zrun.state.tensors.staging import StagingBuffers
from zrun.watch.rank.context import RankContext, current_rank
from zrun.worker import Session


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Runs one attempt, in which each optimizer step adds 1 to a weight. Returns (resumed step, final weight)."""
    for kind in SNAPSHOT_SLOTS:
        (tmp_path / kind).touch()
    monkeypatch.setattr(
        "zrun.state.snapshot.files.list_snapshot_files",
        lambda _: {0: {kind: str(tmp_path / kind) for kind in SNAPSHOT_SLOTS}},
    )
    monkeypatch.setenv("ZRUN_CHECKPOINT_DIR", str(tmp_path / "checkpoints"))
    monkeypatch.setenv("ZRUN_RESUME_STEP", "0")
    monkeypatch.setattr("zrun.state.session.loop.ensure_group", lambda *_: (0, 1))
    attempts = iter(range(1, 10))

    def attempt(
        fail_at=None, *, accumulate=1, total=12, after_loop=None, after_exit=None, in_step=lambda _: None, **settings
    ):
        number = next(attempts)
        create_heartbeat(tmp_path / f"heartbeat-{number}", 0, number, 0.0)
        rank = RankContext(
            0,
            1,
            number,
            RankSettings(**{"memory_every": "4"} | settings),
            HeartbeatWriter(tmp_path / f"heartbeat-{number}"),
        )
        monkeypatch.setattr("zrun.watch.rank.context._here", [rank])
        model = torch.nn.ParameterList([torch.zeros(1)])
        optimizer = torch.optim.SGD(model.parameters(), lr=1)
        with suppress(InterruptedError), Session(model=model, optimizer=optimizer) as run:
            for step in run.steps(total):
                in_step(step)
                (-model[0].sum()).backward()
                if fail_at == (step, "before"):
                    raise InterruptedError
                if step % accumulate == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                if fail_at == (step, "after"):
                    raise InterruptedError
            if after_loop is not None:
                model[0].data.fill_(after_loop)
                run.save()
        if after_exit is not None:
            model[0].data.fill_(after_exit)
            run.save()
        return int(os.environ["ZRUN_RESUME_STEP"]), model[0].item()

    return attempt


def test_a_second_fault_in_the_first_step_does_not_lose_the_resumed_step(train):
    train((7, "before"))
    assert train((5, "after"))[0] == 4
    assert train() == (4, 12)


def test_after_a_fault_a_rank_answers_the_agent_once_its_snapshot_is_sealed(train, monkeypatch):
    monkeypatch.setattr("zrun.state.snapshot.save._SEALED_INLINE", 0)
    may_seal = threading.Event()
    record_calls(monkeypatch, Slot, "seal", lambda *_: may_seal.wait(60))
    takers = record_calls(monkeypatch, Snapshots, "take", lambda snapshots, *_: snapshots)
    notes = []
    monkeypatch.setattr(RankContext, "note", lambda _, kind, **__: notes.append(kind))
    answers = []

    def ask():
        with monkeypatch.context() as patch:
            patch.setattr(RankContext, "stop_request", lambda _: Mock(kind=StopKind.HOLD))
            current_rank().poll(at_boundary=False)
        answers.append(notes.count(RankEventKind.HELD))

    def in_step(step):
        if step == 2:
            ask()
            may_seal.set()
            takers[0].wait()
            ask()
            ask()

    train((2, "before"), in_step=in_step)
    assert answers == [0, 1, 1]


def test_a_finished_training_leaves_no_poller_of_its_snapshots(train):
    train()
    assert not [poller for poller in current_rank().pollers if ".memory." in poller.__module__]


def record_calls(monkeypatch, owner, name, describe):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *given: (calls.append(describe(*given)), original(*given))[1])
    return calls


def hold_save(monkeypatch, step):
    """The background save of `step` starts to write only when the returned event is set."""
    released = threading.Event()
    record_calls(monkeypatch, save, "_write_shard", lambda _, __, s: s.progress.step != step or released.wait(60))
    return released


def saved_weight(tmp_path, step):
    folder = tmp_path / "checkpoints" / f"step-{step:06d}"
    assert verify(folder).ok
    return load_file(folder / "rank-0.safetensors")["model/0"].item()


def test_a_step_that_was_restored_from_memory_is_not_copied_again(train, monkeypatch):
    train((7, "before"))
    taken = record_calls(monkeypatch, Snapshots, "take", lambda _, state, *_more: state.progress.step)
    assert train((8, "before")) == (4, 7)
    assert taken == [5]
    assert train() == (5, 12)


def test_the_copy_for_the_initial_checkpoint_is_freed_by_the_first_snapshot(train, monkeypatch):
    buffers, held = record_calls(monkeypatch, StagingBuffers, "copy", lambda own, _: own), []
    train(memory_every="auto", total=2, in_step=lambda _: held.append(buffers[0].bytes))
    assert held == [64, 0]


@pytest.fixture
def slow_allocation(monkeypatch):
    """Every slot counts as large, and gets its pages only once the event is set. Also returns who allocated them."""
    monkeypatch.setattr("zrun.state.snapshot.slot._PIECE_BYTES", mmap.PAGESIZE // 2)
    monkeypatch.setattr("zrun.state.snapshot.slot._SPARE_BYTES", 0)
    released = threading.Event()
    threads = record_calls(
        monkeypatch, Slot, "allocate_piece", lambda _: released.wait(60) and threading.current_thread()
    )
    yield released, threads
    released.set()
    wait_for_preparation()


def wait_for_preparation():
    for thread in threading.enumerate():
        if thread.name.startswith("zrun preparing"):
            thread.join()


def test_training_and_saves_go_on_while_a_thread_allocates_the_slots(train, slow_allocation, monkeypatch, tmp_path):
    released, threads = slow_allocation
    taken = record_calls(monkeypatch, Snapshots, "take", lambda _, state, *_more: state.progress.step)

    def in_step(step):
        if step >= 5:
            released.set()
            wait_for_preparation()

    train((20, "before"), total=20, memory_every="auto", save_every_steps=4, keep_last=9, in_step=in_step)
    assert 5 <= taken[0] <= 8
    assert len(threads) == 4
    assert threading.current_thread() not in threads
    assert saved_weight(tmp_path, 4) == 4
    assert train(total=20, memory_every="off") == (taken[-1], 20)


def test_a_fault_during_the_preparation_does_not_lose_the_resumed_step(train, slow_allocation):
    released, _ = slow_allocation
    released.set()
    train((7, "before"))
    released.clear()
    assert train((9, "before"), memory_every="auto") == (4, 8)
    released.set()
    wait_for_preparation()
    assert train() == (4, 12)


@pytest.mark.usefixtures("slow_allocation")
def test_a_large_state_without_room_is_reported_at_the_first_step_with_the_remedy(train, monkeypatch, capsys):
    monkeypatch.setattr("zrun.state.tensors.allowance.free_memory", lambda: 0)
    monkeypatch.setattr("zrun.state.tensors.allowance.slurm_allocation", lambda: 1 << 30)
    train((2, "before"), memory_every="auto")
    assert capsys.readouterr().err.count("Give the job a larger --mem") == 1


def test_periodic_saves_write_from_the_snapshot(train, monkeypatch, tmp_path):
    copies = record_calls(monkeypatch, StagingBuffers, "copy", lambda *_: None)
    train(memory_every="auto", save_every_steps=4, keep_last=9)
    assert len(copies) == 2  # the initial and the final checkpoint
    assert [saved_weight(tmp_path, step) for step in (0, 4, 8, 12)] == [0, 4, 8, 12]


@pytest.mark.parametrize(("every", "snapshots"), [("auto", [7]), ("1", [7, 8, 9, 10])])
def test_snapshots_never_overwrite_what_a_slow_save_is_reading(train, monkeypatch, tmp_path, every, snapshots):
    monkeypatch.setattr("zrun.state.memory.cadence.MemoryCadence.due", lambda *_, **__: True)
    taken = record_calls(monkeypatch, Snapshots, "take", lambda _, state, *_more: state.progress.step)
    released = hold_save(monkeypatch, 6)
    train(memory_every=every, save_every_steps=6, in_step=lambda step: step == 11 and released.set())
    assert [step for step in taken if 6 < step < 11] == snapshots
    assert saved_weight(tmp_path, 6) == 6


@pytest.mark.parametrize(("nodes", "is_saved"), [(1, False), (2, True)])
def test_with_mirrors_a_checkpoint_that_is_nearly_due_uses_the_snapshot(train, monkeypatch, tmp_path, nodes, is_saved):
    monkeypatch.setattr("zrun.state.memory.memory_tier.this_node", lambda _: Node(0, nodes, range(1)))
    monkeypatch.setattr("zrun.restart.saves.save_interval.SaveClock.left_s", lambda _: 50)
    train(memory_every="auto", save_every_auto=True, save_every_steps=None, total=3, keep_last=9)
    assert (tmp_path / "checkpoints" / "step-000001").exists() == is_saved


def test_training_does_not_wait_for_a_large_initial_checkpoint(train, monkeypatch, tmp_path):
    monkeypatch.setattr("zrun.state.saves.saving._AWAITED_BYTES", 0)
    released, early = hold_save(monkeypatch, 0), []

    def in_step(step):
        if step == 3:
            early.extend((tmp_path / "checkpoints").glob("step-000000"))
            released.set()

    train(in_step=in_step)
    assert (early, saved_weight(tmp_path, 0)) == ([], 0)


@pytest.fixture
def committed(monkeypatch):
    """Every checkpoint counts as large. The event is set once one is committed."""
    monkeypatch.setattr("zrun.state.saves.saving._AWAITED_BYTES", 0)
    monkeypatch.setattr("zrun.state.saves.saving._HELD_S", 3600)
    event = threading.Event()
    record_calls(monkeypatch, CheckpointManager, "_report_outcome", lambda *_: event.set())
    return event


def test_a_large_initial_checkpoint_is_written_after_the_first_step(train, committed, tmp_path):
    seen = []
    train(total=2, in_step=lambda step: seen.append(committed.wait(0.5 if step == 1 else 60)))
    assert (seen, saved_weight(tmp_path, 0)) == ([False, True], 0)


def test_a_long_first_step_does_not_delay_the_initial_checkpoint(train, committed, monkeypatch):
    monkeypatch.setattr("zrun.state.saves.saving._HELD_S", 0.01)
    seen = []
    train(total=1, in_step=lambda _: seen.append(committed.wait(60)))
    assert seen == [True]


@pytest.mark.usefixtures("committed")
def test_an_exception_in_the_first_step_still_leaves_the_initial_checkpoint(train, tmp_path):
    train((1, "after"))
    assert saved_weight(tmp_path, 0) == 0


def test_a_step_that_was_restored_from_disk_gets_no_snapshot(train, monkeypatch):
    train((7, "before"), save_every_steps=6, memory_every="off")
    taken = record_calls(monkeypatch, Snapshots, "take", lambda _, state, *_more: state.progress.step)
    assert train((7, "after"))[0] == 6
    assert train((9, "before")) == (6, 8)
    assert taken == [7, 8]


def test_an_interrupted_initial_checkpoint_is_made_up_for(train, tmp_path):
    train((3, "before"))
    shutil.rmtree(tmp_path / "checkpoints" / "step-000000")
    train((3, "before"))
    assert saved_weight(tmp_path, 1) == 1


def test_saves_make_their_own_copy_after_one_has_delayed_snapshots(train, monkeypatch, capsys):
    monkeypatch.setattr("zrun.state.memory.cadence.MemoryCadence.due", lambda *_, **__: True)
    monkeypatch.setattr("zrun.state.memory.memory_tier._MAX_POSTPONED_S", -1)
    lent = record_calls(monkeypatch, Snapshots, "lend_to_checkpoint", lambda _, step, __: step)
    released = hold_save(monkeypatch, 4)

    def in_step(step):
        if step == 7:
            released.set()
        if step == 10:
            monkeypatch.setattr("zrun.state.snapshot.slot.Slot.fill", Mock(side_effect=MemoryError("exhausted")))

    train(memory_every="auto", save_every_steps=4, in_step=in_step)
    assert lent == [4]
    warnings = capsys.readouterr().err
    assert warnings.count("the save of step 4 is slow, and still uses") == 1
    assert warnings.count("exhausted") == 1  # the first warning does not hide a later failure


def test_without_memory_for_a_copy_saves_block_and_warn_once(train, monkeypatch, capsys, tmp_path):
    monkeypatch.setattr("zrun.state.tensors.allowance.free_memory", lambda: 0)
    copies = record_calls(monkeypatch, StagingBuffers, "copy", lambda *_: None)
    train(memory_every="off", save_every_steps=4, keep_last=9)
    assert not copies
    assert [saved_weight(tmp_path, step) for step in (0, 4, 8, 12)] == [0, 4, 8, 12]
    assert capsys.readouterr().err.count("too little host memory") == 1


def test_snapshots_are_freed_within_a_step_when_the_agent_asks_and_return_when_it_allows(train, tmp_path, capsys):
    held = {}

    def in_step(step):
        agent = HeartbeatReader(tmp_path / "heartbeat-1")
        if step == 10:
            agent.limit_memory(RankMemory.SNAPSHOTS, 0, wanted=True)
            current_rank().poll(at_boundary=False)
            for thread in threading.enumerate():
                if thread.name == "zrun taking snapshots in memory":
                    thread.join()
        if step == 14:
            agent.limit_memory(RankMemory.SNAPSHOTS, 1 << 30, wanted=False)
        held[step] = sum(bool((tmp_path / kind).stat().st_size) for kind in SNAPSHOT_SLOTS), agent.read().snapshot_step

    train((18, "after"), total=20, in_step=in_step)
    assert [held[step] for step in (9, 10, 13, 17)] == [(2, 8), (0, None), (0, None), (1, 16)]
    assert capsys.readouterr().err.count("too little host memory") == 1
    assert train(total=20) == (16, 20)


@pytest.mark.parametrize(("room", "taken"), [(0, False), (1 << 30, True)])
def test_the_first_snapshot_leaves_room_for_a_consolidated_state(train, tmp_path, room, taken):
    seen = []

    def in_step(_):
        agent = HeartbeatReader(tmp_path / "heartbeat-1")
        agent.limit_memory(RankMemory.SNAPSHOTS, 2 * mmap.PAGESIZE, wanted=False)  # exactly two slots
        agent.limit_memory(RankMemory.CONSOLIDATED, room, wanted=False)
        seen.append(agent.read())

    train(in_step=in_step)
    assert seen[-1].state_bytes > 0
    assert (seen[-1].snapshot_step is not None) == taken


def test_the_copy_for_saves_is_reported_and_freed_when_the_agent_asks(train, tmp_path):
    staged = []

    def in_step(step):
        agent = HeartbeatReader(tmp_path / "heartbeat-1")
        staged.append(bool(agent.read().staged_bytes))
        agent.limit_memory(RankMemory.STAGING, 0, wanted=step >= 2)

    train(total=4, memory_every="off", in_step=in_step)
    assert staged == [True, True, False, False]
    assert saved_weight(tmp_path, 4) == 4


def test_a_partly_loaded_snapshot_is_never_trained_from(train, tmp_path):
    train((5, "after"))
    shutil.rmtree(tmp_path / "checkpoints")
    for kind in ("slot-a", "slot-b"):
        with (tmp_path / kind).open("r+b") as file:
            file.write(b"\xff")
    with pytest.raises(CheckpointError, match="partly loaded"):
        train()


def test_snapshots_that_fail_never_overwrite_the_last_complete_one(train, monkeypatch):
    def in_step(step):
        if step == 5:
            patch.setattr(Slot, "seal", failing_seal)

    failing_seal = Mock(side_effect=OSError(errno.ENOMEM, "Cannot allocate memory"))
    with monkeypatch.context() as patch:
        train((13, "before"), total=16, in_step=in_step)
    assert failing_seal.call_count == 2
    assert train(total=16) == (4, 16)


def test_a_snapshot_waits_for_accumulated_gradients_to_be_applied(train):
    train((9, "after"), accumulate=3)
    assert train(accumulate=3) == (6, 12)


@pytest.mark.parametrize("when", ["after_loop", "after_exit"])
def test_a_save_after_the_loop_wins_over_a_snapshot_of_the_same_step(train, when):
    train()
    train(**{when: 99})
    assert train() == (12, 99)


@pytest.mark.disables_hooks
def test_an_internal_error_disables_snapshots_with_one_warning(train, monkeypatch, capsys):
    monkeypatch.setattr(Snapshots, "take", lambda *_: 1 / 0)
    assert train((7, "before"), save_every_steps=3) == (0, 6)
    assert capsys.readouterr().err.count("was disabled after an error (ZeroDivisionError") == 1
    assert train() == (6, 12)


def test_without_free_memory_training_continues_with_one_warning(train, monkeypatch, capsys):
    monkeypatch.setattr("zrun.state.tensors.allowance.free_memory", lambda: 0)
    assert train() == (0, 12)
    assert capsys.readouterr().err.count("no snapshot could be taken") == 1


@pytest.mark.parametrize(("mirrored_step", "held"), [(1, {1, 3}), (2, {2, 3}), (0, {2, 3})])
def test_a_save_leaves_the_only_mirrored_snapshot_alone(train, tmp_path, monkeypatch, mirrored_step, held):
    monkeypatch.setattr("zrun.state.memory.preparation._BRIEF_S", 60)

    def in_step(step):
        if step == 3:
            HeartbeatReader(tmp_path / "heartbeat-1").delay_snapshots(time.monotonic() + 600, mirrored_step)

    train((4, "before"), in_step=in_step, memory_every="auto", save_every_steps=1)
    assert {read_sealed(str(tmp_path / kind)).header["step"] for kind in SNAPSHOT_SLOTS} == held
    assert HeartbeatReader(tmp_path / "heartbeat-1").read().kept_step == min(held)
    assert train() == (3, 12)


def leave_draft_on_full_disk(tmp_path, patch):
    """Write the snapshot up to its manifest, and then lose the memory."""
    patch.setattr(Draft, "_create_manifest", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(OSError, match="No space"):
        persist_newest(tmp_path / "checkpoints", "local", "local", 0)
    for kind in SNAPSHOT_SLOTS:
        os.truncate(tmp_path / kind, 0)


@pytest.mark.parametrize("rollback_step", [None, 6])
def test_a_finished_draft_on_a_full_disk_gives_way_to_a_checkpoint(train, tmp_path, monkeypatch, capsys, rollback_step):
    train((10, "before"), save_every_steps=6)
    leave_draft_on_full_disk(tmp_path, monkeypatch)
    assert train(rollback_step=rollback_step) == (6, 12)
    assert ("were moved" if rollback_step else "no space to complete it") in capsys.readouterr().err
    assert not list(tmp_path.glob("checkpoints/*.tmp"))


def test_a_finished_draft_with_all_the_work_waits_for_space(train, tmp_path, monkeypatch):
    train((10, "before"))
    with monkeypatch.context() as patch:
        leave_draft_on_full_disk(tmp_path, patch)
        with pytest.raises(CheckpointError, match="cannot complete the newest checkpoint: disk full"):
            train()
    assert train() == (8, 12)
