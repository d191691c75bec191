"""Milestones that nobody has asked for make room for a save. A model of a small disk refuses the writes."""

import errno
import os
import shutil
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from tests.support.restart.kept_copies import keep_copy
from tests.support.state.checkpointer import Folder, Job, save
from tests.support.state.scripts import Run, loop
from tests.support.state.threads import Threads

from zrun.core.errors import CheckpointError
from zrun.core.ipc.settings import RankSettings
from zrun.core.storage import read_lock
from zrun.core.storage.local import NewLocalFile
from zrun.formats.checkpoint import pins
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.verify import verify
from zrun.restart.script_saves import room
from zrun.restart.script_saves.keeping.copies import KeptCopies
from zrun.state.disk import space
from zrun.state.disk.milestones import RoomForSave, RoomForScript
from zrun.state.disk.write_errors import DiskFullError
from zrun.state.snapshot.final_parts import FinalPart, PartWriter
from zrun.watch.errors import failed_writes
from zrun.watch.objects.shards import Shard
from zrun.watch.rank.context import RankContext

SMALL = Job(width=100)
LARGE = Job(width=160)
"""Its checkpoint is about 2.5 times as large."""


class Disk:
    """Counts only the tensors' files. With `is_quota`, its free space does not show the limit."""

    def __init__(self, path, monkeypatch):
        self.folder = Folder(path)
        self.limit = 1 << 40
        self.is_quota = False
        self.deleted = []
        write = NewLocalFile.write

        def write_if_room(file, view):
            self.require(len(view))
            write(file, view)

        monkeypatch.setattr(NewLocalFile, "write", write_if_room)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=self.shown_free))

    @property
    def free(self):
        return self.limit - sum(file.stat().st_size for file in self.folder.path.parent.rglob("*.safetensors"))

    @property
    def shown_free(self):
        return 1 << 40 if self.is_quota else max(0, self.free)

    def require(self, size):
        if size > self.free:
            number = errno.EDQUOT if self.is_quota else errno.ENOSPC
            raise OSError(number, os.strerror(number))

    def open(self, attempt=1, *, is_default=True, resumed=0, last=2):
        checkpointer = self.folder.open(attempt, claim=resumed, keep_last=last, keep_every_steps=10)
        self.milestones = checkpointer.release_milestones(self.deleted.extend) if is_default else None
        return checkpointer

    def fill(self, checkpointer, steps=(10, 20, 30, 40, 50, 55), free=0.5):
        """Save the steps, and leave room for that part of a checkpoint."""
        self.size = [save(checkpointer, SMALL, step) for step in steps][-1].bytes
        self.limit += int(free * self.size) - self.free
        return checkpointer

    def steps(self):
        return sorted(checkpoint.step for checkpoint in scan(self.folder.path))


@pytest.fixture
def disk(tmp_path, monkeypatch):
    return Disk(tmp_path / "checkpoints", monkeypatch)


@pytest.mark.parametrize("is_quota", [False, True])
@pytest.mark.parametrize(
    ("job", "free", "deleted"), [(SMALL, 1.1, []), (SMALL, 0.5, [10]), (LARGE, 0.9, [10, 20]), (LARGE, 0, [10, 20, 30])]
)
def test_the_oldest_go_and_no_more_than_the_save_needs(disk, is_quota, job, free, deleted):
    checkpointer = disk.fill(disk.open(), free=free)
    disk.is_quota = is_quota
    assert verify(save(checkpointer, job, 57).path).problems == []
    assert disk.deleted == deleted
    assert disk.steps() == [step for step in (10, 20, 30, 40, 50, 55, 57) if step not in deleted]


def test_none_goes_if_all_would_not_be_enough(disk):
    checkpointer = disk.fill(disk.open(), steps=(10, 20, 25, 26), free=0)
    with pytest.raises(DiskFullError):
        save(checkpointer, LARGE, 27)
    assert disk.steps() == [10, 20, 25, 26]


def test_a_quota_that_no_deletion_helps_against_costs_two(disk):
    checkpointer = disk.fill(disk.open(), free=-10)
    disk.is_quota = True
    with pytest.raises(DiskFullError):
        save(checkpointer, SMALL, 57)
    assert disk.deleted == [10, 20]


@pytest.mark.parametrize("number", [errno.EFBIG, errno.EIO])
def test_none_goes_for_another_error(disk, monkeypatch, number):
    def refuse(_size):
        raise OSError(number, os.strerror(number))

    checkpointer = disk.fill(disk.open(), free=5)
    monkeypatch.setattr(disk, "require", refuse)
    with pytest.raises(CheckpointError):
        save(checkpointer, SMALL, 57)
    assert disk.deleted == []


@pytest.mark.parametrize("last", [1, 2])
def test_the_newest_stay_although_they_are_milestones(disk, last):
    checkpointer = disk.fill(disk.open(last=last), steps=(10, 20)[:last])
    with pytest.raises(DiskFullError):
        save(checkpointer, SMALL, 25)
    assert disk.steps() == [10, 20][:last]


def test_protected_milestones_are_passed_over(disk):
    path = disk.folder.path
    disk.fill(disk.open(), steps=(10, 20, 30, 40), free=10)
    checkpointer = disk.fill(disk.open(2, resumed=40), steps=(50, 60, 65, 66))
    pins.pin(path, scan(path)[-1], "")
    (path / "step-000020" / "export.onnx").touch()
    with read_lock.lock_shared(path / "step-000030"):
        save(checkpointer, SMALL, 67)
    assert disk.deleted == [50]


def test_milestones_that_were_asked_for_or_stored_stay(disk):
    checkpointer = disk.fill(disk.open(is_default=False), steps=(10, 20, 30, 35))
    with pytest.raises(DiskFullError):
        save(checkpointer, SMALL, 36)

    disk.limit *= 10
    save(disk.fill(disk.open(2, resumed=35), steps=(40, 45, 46)), SMALL, 47)
    assert disk.steps() == [10, 20, 30, 35, 46, 47]


def test_a_job_that_asks_later_keeps_its_earlier_milestones(disk):
    disk.fill(disk.open())
    with pytest.raises(DiskFullError):
        save(disk.open(2, resumed=55, is_default=False), SMALL, 57)
    assert disk.steps() == [10, 20, 30, 40, 50, 55]


def test_all_ranks_write_again_after_a_quota_has_refused_one(disk):
    disk.fill(disk.open(), free=1.5)
    disk.is_quota = True
    jobs = [Job(width=100, seed=rank) for rank in range(3)]  # their weights differ, so each rank writes its own

    def act(rank, checkpointer):
        checkpointer._keep_last, checkpointer._keep_every = 2, 10
        checkpointer.release_milestones(disk.deleted.extend)
        checkpointer.claim(55)
        return save(checkpointer, jobs[rank], 57).path

    assert Threads(3).run(disk.folder, act, attempt=2) == [disk.folder.path / "step-000057"] * 3
    assert disk.deleted == [10, 20]
    assert verify(disk.folder.path / "step-000057").problems == []


def test_writers_of_one_snapshot_make_room_once(disk):
    disk.fill(disk.open())
    writers = [
        RoomForSave(disk.folder.path, disk.size, disk.milestones, KeptCopies(print), disk.milestones.find())
        for _ in range(3)
    ]
    assert [writer.make() for writer in writers] == [True] * 3
    assert disk.deleted == [10]


def test_no_shortage_is_predicted_for_milestones_that_can_go(disk):
    disk.fill(disk.open())
    measured = space.measure_after(disk.size, disk.folder.path)
    assert space.describe_shortage(measured, disk.folder.path, space.Retention(2, 10, 1000, disk.milestones)) == ""
    assert "disk full" in space.describe_shortage(measured, disk.folder.path, space.Retention(2, 10, 1000))


@pytest.fixture
def hold(disk, monkeypatch):
    """Registers the milestones of a full disk as space for the script, and returns the script's file."""
    monkeypatch.setattr("zrun.watch.rank.context._here", [RankContext(0, 1, 1, RankSettings())])
    disk.fill(disk.open())

    def hold(*, has_peers):
        for_script = RoomForScript(disk.milestones, has_peers=has_peers)
        holder = room.SpaceHolder(disk.folder.path, for_script.before_restart, for_script.before_retry)
        monkeypatch.setattr(room, "holders", [holder])
        monkeypatch.setattr(failed_writes, "lacks_space", lambda *_: disk.free < disk.size)
        return disk.folder.path.parent / "model.pt"

    return hold


@pytest.mark.parametrize("has_peers", [False, True])
def test_the_scripts_save_is_repeated_until_it_fits(disk, hold, has_peers):
    file = hold(has_peers=has_peers)
    room.retry_if_disk_full(lambda: disk.require(2.2 * disk.size), file)
    assert disk.deleted == [10, 20]

    with pytest.raises(OSError, match="No space"):
        room.retry_if_disk_full(lambda: disk.require(100 * disk.size), file)
    assert disk.steps() == [50, 55]


@pytest.fixture
def keep(disk, tmp_path, monkeypatch):
    """Fills the disk without milestones, and returns copies of the script's saves, with sizes in checkpoints."""
    monkeypatch.setattr("zrun.watch.rank.context._here", [RankContext(0, 1, 1, RankSettings())])

    def keep(*sizes):
        disk.checkpointer = disk.fill(disk.open(is_default=False))
        free = disk.free
        places = [
            keep_copy(tmp_path, monkeypatch, int(size * disk.size), f"{name}.safetensors")
            for name, size in zip(("best", "last"), sizes, strict=False)
        ]
        disk.limit += free - disk.free
        return places

    return keep


@pytest.mark.parametrize(("held", "fits"), [(1, True), (0.2, False)])
def test_a_save_gets_the_room_of_the_scripts_kept_files_if_that_is_enough(disk, keep, held, fits):
    (place,) = keep(held)
    assert space.measure_after(disk.size, disk.folder.path).fits(1) == fits
    with nullcontext() if fits else pytest.raises(DiskFullError):
        save(disk.checkpointer, SMALL, 57)
    assert (57 in disk.steps(), place.exists()) == (fits, not fits)


@pytest.mark.parametrize("is_quota", [False, True])
def test_the_part_of_a_loop_that_was_left_gets_that_room_too(disk, keep, is_quota):
    places = keep(1, 1)
    disk.is_quota = is_quota
    header = {"job": "toy-1", "attempt": 1, "step": 57, "rank": 0, "world_size": 2}
    part = FinalPart(header, copies=[Shard.from_whole_tensor("weight", torch.ones(disk.size // 4))])
    PartWriter(disk.folder.path, "toy", part).write(None)
    assert [place.exists() for place in places] == [True, False]


def test_writers_of_one_snapshot_delete_one_copy(disk, keep):
    places = keep(1, 1)
    writers = [RoomForSave(disk.folder.path, disk.size, None, KeptCopies(print)) for _ in range(3)]
    assert [writer.make() for writer in writers] == [True] * 3
    assert [place.exists() for place in places] == [True, False]


def test_ranks_that_run_out_together_delete_one_milestone(disk):
    disk.fill(disk.open())
    ranks = [RoomForScript(disk.milestones, has_peers=True) for _ in range(3)]
    assert [rank.before_retry() for rank in ranks * 2] == [True] * 6
    assert disk.deleted == [10]


def test_a_write_that_cannot_be_repeated_gets_room_for_the_restart(disk, hold):
    file = hold(has_peers=True)
    for _rank in range(3):
        room.make_room(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(file)))
    assert disk.deleted == [10]


def test_none_goes_for_the_quota_of_another_folder(disk, hold, monkeypatch):
    def write():
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    file = hold(has_peers=False)
    monkeypatch.setattr(failed_writes, "lacks_space", lambda folder: folder == file.parent)
    with pytest.raises(OSError, match="quota"):
        room.retry_if_disk_full(write, file)
    assert disk.deleted == []


@pytest.mark.parametrize("is_default", [False, True])
def test_a_session_gives_up_only_default_milestones(tmp_path, monkeypatch, is_default):
    monkeypatch.setattr(room, "holders", [])
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        settings = {"save_every_steps": 5, "keep_every_steps": 5, "keep_every_is_default": is_default}
        Run(tmp_path).attempt(loop(), **settings)
    finally:
        dist.destroy_process_group()
    for holder in room.holders:
        holder.free()
    assert (tmp_path / "checkpoints" / "step-000005").exists() != is_default
    assert (tmp_path / "checkpoints" / "step-000010").exists()
