"""Snapshots omit a base model that its files hold, and a restart gets every tensor back or is refused."""

import shutil
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.state.frozen import LAYER, SMALL, Attempt, Sharded, Tuned, at_exit, on_ranks, write_base

from zrun.core import env
from zrun.core.ipc.heartbeat import create_heartbeat
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.peer_snapshots import Peers
from zrun.core.ipc.settings import RankSettings
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS, read_sealed
from zrun.formats.checkpoint import manifest
from zrun.formats.checkpoint.verify import verify
from zrun.state.components import base_models
from zrun.state.components.progress import Progress
from zrun.state.memory.memory_tier import open_memory_tier
from zrun.state.snapshot.files import find_local_files
from zrun.state.snapshot.persist import persist_newest
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin
from zrun.state.tensors.frozen_sources import ModelFiles
from zrun.state.tensors.reader import FrozenMissingError
from zrun.watch.rank.context import RankContext

__all__ = ["at_exit", "on_ranks"]


@pytest.fixture(autouse=True)
def slots(tmp_path, monkeypatch):
    files = {rank: {kind: str(tmp_path / f"{rank}-{kind}") for kind in SNAPSHOT_SLOTS} for rank in range(3)}
    for own in files.values():
        for path in own.values():
            Path(path).touch()
    monkeypatch.setattr("zrun.state.snapshot.files.list_snapshot_files", lambda _: files)
    monkeypatch.setenv(env.PEERS, Peers("key", [("0", 1)]).to_json())
    return [files[0][kind] for kind in SNAPSHOT_SLOTS]


@pytest.fixture
def base(tmp_path, monkeypatch):
    """A base model that was there before the ranks started."""
    monkeypatch.setattr(base_models.procfs, "unix_start", lambda _: time.time() + 60)
    return write_base(tmp_path / "base")


def origin_of(attempt):
    ranks = attempt.checkpoints.consensus
    return CopyOrigin("j", 1, ranks.rank, ranks.world_size, {"seed": 0}, frozen=attempt.frozen.note)


def snapshots_of(attempt):
    origin = origin_of(attempt)
    return Snapshots({rank: find_local_files()[rank] for rank in range(origin.world_size)}, origin, 1, 0)


def take(attempt, step=3, snapshots=None):
    """Take a snapshot, and return how many layers this rank has copied."""
    snapshots = snapshots or snapshots_of(attempt)
    assert attempt.frozen.is_settled()
    state = attempt.checkpoints.capture(attempt.state, Progress(step))
    snapshot = snapshots.take(state, None, attempt.frozen.omitted_in_memory(snapshots.own_shards(state)))
    snapshots.wait()
    assert snapshot.sealed
    return round(snapshot.bytes / LAYER)


@pytest.mark.parametrize("rebuilds", [True, False])
def test_the_base_model_comes_from_the_script_or_its_files(tmp_path, base, slots, rebuilds):
    first = Attempt(tmp_path, Tuned(base=base)).train()
    assert (take(first), max(Path(slot).stat().st_size for slot in slots) < SMALL) == (0, True)
    second = Attempt(tmp_path, Tuned(base=base) if rebuilds else Tuned(seed=7), 2)
    assert (second.resumed.step, second.weights(), second.warnings) == (3, first.weights(), [])


@pytest.mark.parametrize("when", ["set-up", "training"])
def test_a_layer_that_differs_from_the_files_is_copied(tmp_path, base, when):
    model = Tuned(base=base)
    model.layers[1].data[-1, -1] += when == "set-up"
    first = Attempt(tmp_path, model).train()
    snapshots = snapshots_of(first)
    assert take(first, 2, snapshots) == (when == "set-up")
    model.layers[1].data[-1, -1] += when == "training"
    assert take(first, 3, snapshots) == 1
    assert Attempt(tmp_path, Tuned(base=base), 2).weights() == first.weights()


def test_a_model_without_files_is_copied(tmp_path, base):
    assert take(Attempt(tmp_path, Tuned()).train()) == 3


def test_a_base_model_that_the_script_has_written_is_copied(tmp_path):
    first = Attempt(tmp_path, Tuned(base=write_base(tmp_path / "base", seed=1))).train()
    assert take(first) == 3
    assert Attempt(tmp_path, Tuned(base=write_base(tmp_path / "base", seed=2)), 2).weights() == first.weights()


def test_a_base_model_that_the_script_has_downloaded_is_omitted(tmp_path, monkeypatch):
    monkeypatch.setitem(base_models.sys.modules, "huggingface_hub.constants", SimpleNamespace(HF_HUB_CACHE=tmp_path))
    assert take(Attempt(tmp_path, Tuned(base=write_base(tmp_path / "base"))).train()) == 0


def test_a_replaced_base_model_is_refused_and_the_snapshot_becomes_a_checkpoint(tmp_path, base, slots):
    first = Attempt(tmp_path, Tuned(base=base)).train()
    take(first)
    shutil.copytree(base, tmp_path / "kept")
    write_base(base, seed=5)
    with pytest.raises(FrozenMissingError, match=f"the snapshot of step 3 does not fit.*layers.0.*looked in {base}"):
        Attempt(tmp_path, Tuned(base=base), 2)

    assert persist_newest(tmp_path / "saved", "j", "j", 0)["bytes"] < SMALL
    for slot in slots:
        Path(slot).write_bytes(b"")
    shutil.copytree(tmp_path / "kept", base, dirs_exist_ok=True)
    saved = tmp_path / "saved/step-000003"
    assert (verify(saved).problems, manifest.read(saved).omitted.bytes) == ([], 3 * LAYER)
    assert Attempt(tmp_path, Tuned(seed=7), 3).weights() == first.weights()


def test_a_replaced_base_model_can_be_allowed(tmp_path, base):
    take(Attempt(tmp_path, Tuned(base=base)).train())
    second = Attempt(tmp_path, Tuned(base=write_base(base, seed=5)), 2, allowed=["frozen"])
    assert (second.model.adapter.tolist(), "(allowed)" in second.warnings[0]) == ([3] * 4, True)


def test_a_complete_save_does_not_borrow_such_a_snapshot(tmp_path, base):
    first = Attempt(tmp_path, Tuned(base=base)).train()
    snapshots = snapshots_of(first)
    take(first, 3, snapshots)
    assert snapshots.lend_to_checkpoint(3, lambda: True) is None


def test_a_replica_that_differs_keeps_its_own_layer(tmp_path, base, on_ranks):
    def train(rank):
        attempt = Attempt(tmp_path, Tuned(base=base), 1, rank, 2).train()
        attempt.model.layers[2].data[5, 5] += rank
        return take(attempt), attempt.weights()

    copied, weights = zip(*on_ranks(2, train), strict=True)
    assert copied == (0, 1)
    assert on_ranks(2, lambda rank: Attempt(tmp_path, Tuned(seed=7), 2, rank, 2).weights()) == list(weights)


@pytest.mark.parametrize("after", [3, 2])
def test_shards_resume_on_any_number_of_ranks(tmp_path, base, on_ranks, after):
    def resume(rank):
        resumed = Attempt(tmp_path, Sharded(Tuned(2), rank, after), 2, rank, after)
        expected = Sharded(Tuned(1, base), rank, after)
        return [one.tensor.equal(other.tensor) for one, other in zip(resumed.model.parts, expected.parts, strict=True)]

    def train(rank):
        return take(Attempt(tmp_path, Sharded(Tuned(1, base), rank, 3), 1, rank, 3).train())

    assert on_ranks(3, train) == [0] * 3
    assert on_ranks(after, resume) == [[True] * 3] * after


@pytest.mark.parametrize(
    ("every", "delay_s", "early"), [("auto", 3600, []), ("auto", 0, [4]), ("1", 3600, [4, 5])], ids=str
)
def test_the_first_snapshot_waits_a_while_for_the_comparison_unless_an_interval_is_set(
    tmp_path, base, slots, monkeypatch, every, delay_s, early
):
    monkeypatch.setattr("zrun.state.memory.base_model_wait.FIRST_DELAY_S", delay_s)
    compared = threading.Event()
    read = ModelFiles.read
    monkeypatch.setattr(ModelFiles, "read", lambda *given: read(*given) if compared.wait(60) else None)
    create_heartbeat(tmp_path / "heartbeat", 0, 1, 0.0)
    context = RankContext(0, 1, 1, RankSettings(memory_every=every), HeartbeatWriter(tmp_path / "heartbeat"))
    job = Attempt(tmp_path, Tuned(base=base))
    tier = open_memory_tier(context, job.state, job.checkpoints, origin_of(job), 0, in_memory=False, frozen=job.frozen)

    def train(*steps):
        for step in steps:
            tier.before_step()
            tier.step_done(Progress(step), dict, accumulating=False)
        tier._snapshots.wait()
        return {one.header["step"]: one.header["spans"] for slot in slots if (one := read_sealed(slot))}

    assert sorted(train(1, 2, 3, 4, 5)) == early
    compared.set()
    job.frozen.wait()
    later = train(8)
    tier.finish()
    assert sum(end - start for start, end, _ in later[8]) < SMALL
