"""A resumed script that has forgotten its best score does not destroy its best model."""

import errno
import math
import os
import pickle
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
from tests.support.restart.opened_files import list_opened_files
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core import env
from zrun.core.host import file_system
from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves import kept_files
from zrun.restart.script_saves import hooks, native_files, room
from zrun.restart.script_saves.final_weights import FinalWeights
from zrun.restart.script_saves.keeping import replacement_keeper, reserve
from zrun.watch.errors import failed_writes
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.rank.metrics import recorder_of
from zrun.watch.steps.training import StepSource, training_of

__all__ = ["install", "start"]

BEST = Path("out/best.pt")
LAST = Path("out/last.pt")
KEPT = Path("run/preserved/replaced-in-attempt-2")


@pytest.fixture
def begin(start, install):
    """Starts an attempt, which resumes from last.pt unless it is the first, and trains for two steps."""

    def begin(number, *loaded, **options):
        attempt = start(number, **options)
        install(attempt.rank, "safetensors-files", "safetensors-save")
        Path("out").mkdir(exist_ok=True)
        for path in (loaded or [LAST]) if number > 1 else []:
            attempt.load(path)
        return attempt.train(2)

    return begin


def read(root):
    with hooks.installed_tracker().paused():
        return {str(path.relative_to(root)): path.read_bytes() for path in Path(root).rglob("*") if path.is_file()}


def best_files():
    return {f"out/{name}": content for name, content in read("out").items() if name.startswith("best")}


def news(attempt):
    assert not [text for text in attempt.of(RankEventKind.WARNING, "message") if "was disabled" in text]
    return attempt.of(RankEventKind.RESUME_RISK, "what")


def in_place(attempt):
    attempt.save(BEST)


def into_an_open_file(attempt):
    with BEST.open("wb") as file:
        attempt.save(file)


def atomically(attempt):
    attempt.save("out/new.tmp")
    Path("out/new.tmp").replace(BEST)


def after_deleting(attempt):
    BEST.unlink(missing_ok=True)
    attempt.save(BEST)


def as_a_copy(attempt):
    attempt.save(LAST)
    shutil.copyfile(LAST, BEST)


def after_a_failed_rename(attempt):
    """As `shutil.move` does from another file system."""
    attempt.save("new.tmp")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "rename", lambda *paths: sys.audit("os.rename", *paths, -1, -1) or fail(errno.EXDEV))
        shutil.move("new.tmp", BEST)


def with_safetensors(attempt):
    safetensors.torch.save_file(attempt.model.state_dict(), "out/best.safetensors")


def in_a_folder(attempt, folder="out/best"):
    """As `save_pretrained` does."""
    Path(folder).mkdir(exist_ok=True)
    Path(folder, "config.json").write_text(str(attempt.rank.attempt))
    safetensors.torch.save_file(attempt.model.state_dict(), f"{folder}/model.safetensors")


def in_a_cleared_folder(attempt):
    shutil.rmtree("out/best", ignore_errors=True)
    in_a_folder(attempt)


def in_a_swapped_folder(attempt):
    in_a_folder(attempt, "out/new")
    if Path("out/best").exists():
        Path("out/best").rename("out/old")
    Path("out/new").rename("out/best")
    shutil.rmtree("out/old", ignore_errors=True)


def under_a_new_name(attempt):
    earlier = list(Path("out").glob("best-*.pt"))
    attempt.save(f"out/best-{attempt.rank.attempt}{len(attempt.events)}.pt")
    for path in earlier:
        path.unlink()


def fail(code):
    raise OSError(code, os.strerror(code))


WRITERS = [
    in_place,
    into_an_open_file,
    atomically,
    after_deleting,
    as_a_copy,
    after_a_failed_rename,
    with_safetensors,
    in_a_folder,
    in_a_cleared_folder,
    in_a_swapped_folder,
]


def run_first(begin, write=in_place):
    first = begin(1)
    write(first)
    first.save(LAST).train()
    return best_files()


@pytest.mark.parametrize("has_links", [True, False])
@pytest.mark.parametrize("write", [*WRITERS, under_a_new_name])
def test_the_best_model_is_preserved_once_and_not_copied(begin, monkeypatch, write, has_links):
    best = run_first(begin, write)
    inodes = {Path(name).stat().st_ino for name in best}
    if not has_links:
        monkeypatch.setattr(kept_files, "link", lambda *_: fail(errno.EPERM))
    second = begin(2)
    for _ in range(1 if write is under_a_new_name else 2):
        write(second)
        second.save(LAST).train()

    assert read(KEPT) == best
    assert {(KEPT / name).stat().st_ino for name in best} == inodes
    assert len(best_files()) == len(best)
    assert all(content and content not in best.values() for content in best_files().values())
    (what,) = news(second)
    assert f"The earlier version is in {KEPT.absolute()}/out/best" in what


def test_the_loaded_series_and_files_without_weights_are_replaced_as_ever(begin):
    def save(attempt):
        if LAST.exists():
            LAST.replace("out/previous.pt")
        attempt.save(LAST).save("out/second.pt")
        torch.save({"scores": torch.ones(3)}, "out/predictions.pt")
        attempt.train()

    save(first := begin(1))
    save(first)
    save(second := begin(2, LAST, "out/second.pt"))
    assert (news(second), Path("run/preserved").exists()) == ([], False)


@pytest.mark.parametrize("loaded", [LAST, "out/epoch-3/model.pt"])
def test_a_rotation_frees_its_files(begin, loaded):
    def save(attempt, epoch):
        Path(f"out/epoch-{epoch}").mkdir()
        attempt.save(LAST if loaded == LAST else f"out/epoch-{epoch}/average.pt").save(f"out/epoch-{epoch}/model.pt")
        shutil.rmtree(f"out/epoch-{epoch - 2}", ignore_errors=True)
        attempt.train()

    first = begin(1)
    for epoch in (1, 2, 3):
        save(first, epoch)
    second = begin(2, loaded)
    for epoch in (4, 5, 6):
        save(second, epoch)
    assert (news(second), Path("run/preserved").exists()) == ([], False)


def test_the_script_can_read_its_best_model_before_and_after_it_replaces_it(begin):
    best = run_first(begin)
    BEST.chmod(0o640)
    second = begin(2)
    torch.load(BEST)
    assert best_files() == best
    second.save(BEST)
    assert torch.load(BEST)["0.weight"].equal(second.model[0].weight)
    assert (read(KEPT), BEST.stat().st_mode & 0o777) == (best, 0o640)


def test_a_save_that_fails_midway_spares_it_for_good(begin):
    best = run_first(begin)
    begin(2)
    with pytest.raises(pickle.PicklingError):
        torch.save({"model": lambda: 0}, BEST)
    begin(3).save(BEST)
    assert (read(KEPT), [path.name for path in KEPT.parent.iterdir()]) == (best, [KEPT.name])


@pytest.mark.parametrize("version", ["0.7.0", "0.8.0"])
def test_safetensors_finds_the_old_file_unless_it_would_write_into_it(begin, monkeypatch, version):
    """A kill in the last attempt leaves what is there during the save."""
    monkeypatch.setattr(safetensors, "__version__", version)
    best = run_first(begin, with_safetensors)
    begin(2)
    during = native_files._save(
        ("", "filename"), lambda *_: None, lambda **_: best_files(), filename="out/best.safetensors"
    )
    assert (during == best, read(KEPT)) == (version == "0.8.0", best)


@pytest.mark.parametrize("has_links", [True, False])
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_failed_save_of_safetensors_leaves_the_file_as_without_zrun(begin, monkeypatch, is_killed, has_links):
    if not has_links:
        monkeypatch.setattr(kept_files, "link", lambda *_: fail(errno.EPERM))
    best = run_first(begin, with_safetensors)
    attempt = begin(2)
    if is_killed:
        hooks.report(FileEvent(Operation.WRITE, Path("out/best.safetensors").absolute()))
        attempt = begin(3)
    else:
        with pytest.raises(KeyError):
            native_files._save(("", "filename"), lambda *_: None, lambda **_: {}["x"], filename="out/best.safetensors")
    assert best_files() == best
    if has_links:  # otherwise the copy itself has moved back
        with_safetensors(attempt)
        assert read(KEPT) == best != best_files()


@pytest.mark.parametrize("limit", ["bytes", "free space"])
def test_large_copies_of_older_attempts_are_deleted_but_not_the_first(begin, monkeypatch, limit):
    best = run_first(begin)
    room_for_one = BEST.stat().st_size * 3 // 2
    if limit == "bytes":
        monkeypatch.setattr(replacement_keeper, "_MAX_OLDER_BYTES", room_for_one)
    else:
        monkeypatch.setattr(file_system, "free_bytes", lambda _: 10 * room_for_one)
    for number in range(2, 8):
        attempt = begin(number).save(BEST).save(LAST).train()
    assert sorted(path.name[-1] for path in KEPT.parent.iterdir()) == ["2", "4", "5", "6", "7"]
    assert read(KEPT) == best
    assert f"{KEPT.parent.absolute()}/replaced-in-attempt-3 were deleted" in news(attempt)[0]


def test_the_first_copy_of_a_further_save_stays_without_the_later_ones_beside_it(begin, monkeypatch):
    monkeypatch.setattr(replacement_keeper, "_MAX_OLDER_BYTES", 0)
    begin(1).save("out/best-of-fold-1.pt").save("out/best-of-fold-2.pt").save(LAST).train()
    begin(2).save("out/best-of-fold-1.pt").save(LAST).train()
    for number in range(3, 7):
        attempt = begin(number).save("out/best-of-fold-1.pt").save("out/best-of-fold-2.pt").save(LAST).train()
    third = KEPT.with_name("replaced-in-attempt-3")
    assert (list(read(KEPT)), list(read(third))) == (["out/best-of-fold-1.pt"], ["out/best-of-fold-2.pt"])
    assert f"the copies of out/best-of-fold-1.pt in {third.absolute()} were deleted" in news(attempt)[0]


def test_a_save_under_ever_new_names_has_only_one_first_copy(begin, monkeypatch):
    monkeypatch.setattr(replacement_keeper, "_MAX_OLDER_BYTES", 0)
    run_first(begin, under_a_new_name)
    for number in range(2, 8):
        under_a_new_name(attempt := begin(number))
        attempt.save(LAST).train()
    assert sorted(path.name[-1] for path in KEPT.parent.iterdir()) == ["2", "5", "6", "7"]


@pytest.mark.parametrize(("room_for", "left"), [(2, ["2", "4"]), (1, ["2"]), (0, [])])
def test_a_save_that_lacks_room_gets_that_of_the_first_copy_last(begin, monkeypatch, room_for, left):
    run_first(begin)
    for number in (2, 3, 4):
        attempt = begin(number).save(BEST).save(LAST).train()

    def list_attempts():
        return sorted(path.name[-1] for path in KEPT.parent.glob("*"))

    monkeypatch.setattr(room, "current_rank", lambda: attempt.rank)
    monkeypatch.setattr(failed_writes, "lacks_space", lambda _: len(list_attempts()) > room_for)
    room.retry_if_disk_full(lambda: len(list_attempts()) > room_for and fail(errno.ENOSPC), LAST)
    assert list_attempts() == left


def test_the_best_model_of_every_attempt_stays(begin):
    versions = [run_first(begin)]
    for number in range(2, 8):
        begin(number).save(BEST).save(LAST).train()
        versions.append(best_files())
    assert len({version[str(BEST)] for version in versions}) == 7
    assert [read(folder) for folder in sorted(KEPT.parent.iterdir())] == versions[:-1]


@pytest.mark.parametrize("write", [in_place, in_a_folder, in_a_cleared_folder])
def test_on_another_file_system_it_stays_near_but_outside_the_output(begin, monkeypatch, write):
    best = run_first(begin, write)

    def within_disk(transfer):
        return lambda path, place: fail(errno.EXDEV) if "preserved" in place.parts else transfer(path, place)

    monkeypatch.setattr(kept_files, "link", within_disk(kept_files.link))
    monkeypatch.setattr(kept_files, "move", within_disk(kept_files.move))
    write(second := begin(2))
    folder = Path(".zrun-preserved/run", KEPT.name).absolute()
    assert (read(folder), len(read("out")), KEPT.parent.exists()) == (best, len(best) + 1, False)
    assert str(folder) in news(second)[0]


@pytest.mark.parametrize("is_other_rank", [False, True])
def test_a_save_that_lacks_room_gets_that_of_the_copies(begin, monkeypatch, is_other_rank):
    run_first(begin)
    second = begin(2, world_size=2).save(BEST)
    if is_other_rank:
        second = begin(2, rank=1, world_size=2)
    monkeypatch.setattr(room, "current_rank", lambda: second.rank)
    monkeypatch.setattr(failed_writes, "lacks_space", lambda _: KEPT.exists())
    assert room.retry_if_disk_full(lambda: fail(errno.ENOSPC) if KEPT.exists() else "saved", LAST) == "saved"
    assert f"{KEPT.absolute()} were deleted to make room" in news(second)[-1]


@pytest.mark.parametrize("obstacle", ["no room", "hard links"])
def test_a_file_that_cannot_be_renamed_is_overwritten_and_named(begin, monkeypatch, obstacle):
    best = run_first(begin)
    if obstacle == "no room":
        monkeypatch.setattr(file_system, "free_bytes", lambda _: 100)
    else:
        os.link(BEST, "published.pt")
    inode = BEST.stat().st_ino
    (what,) = news(begin(2, strict=True).save(BEST))
    assert ("could not preserve" in what, obstacle in what) == (True, True)
    assert (BEST.stat().st_ino, best_files() == best) == (inode, False)


@pytest.mark.parametrize("write", [in_place, atomically])
def test_a_second_rank_does_not_replace_the_copy(begin, write):
    best = run_first(begin)
    for rank in (0, 1):
        write(begin(2, rank=rank, world_size=2))
    assert read(KEPT) == best != best_files()


@pytest.fixture(params=["session", "framework"])
def begin_managed(request, start, install):
    """Starts an attempt whose state zrun restores. `before` is the script's set-up."""

    def begin_managed(number, before=lambda: None):
        attempt = start(number)
        install(attempt.rank, "safetensors-files", "safetensors-save")
        before()
        Path("out").mkdir(exist_ok=True)
        training = training_of(attempt.rank)
        if request.param == "session":
            hooks.session_begins()
            training.use_session()
            attempt.rank.part(FinalWeights).loop_began(attempt.optimizers, [], lambda: (training.step, 0))
            training.step = 10 * number
            return attempt
        hooks.current().ledger.append("training", id="a")
        if number > 1:
            training.continue_after(10 * number)
            hooks.current().resumed_elsewhere()
        attempt.train(2)
        training.source = StepSource.FRAMEWORK
        return attempt

    return begin_managed


only_framework = pytest.mark.parametrize("begin_managed", ["framework"], indirect=True)


@pytest.mark.parametrize("write", WRITERS)
def test_a_job_that_zrun_restores_keeps_its_best_model_too(begin_managed, write):
    write(begin_managed(1))
    best = best_files()
    second = begin_managed(2)
    write(second)
    write(second)
    # Its last.pt looks like a best model that has improved at each evaluation.
    assert {name: content for name, content in read(KEPT).items() if name != str(LAST)} == best
    assert all(content and content not in best.values() for content in best_files().values())
    assert f"The earlier version is in {KEPT.absolute()}/out" in news(second)[-1]


@pytest.mark.parametrize("deletes_first", [False, True])
@pytest.mark.parametrize("name", ["epoch-{}.pt", "epoch-{}/model.pt"])
def test_its_rotation_and_its_files_without_weights_are_replaced_as_ever(begin_managed, name, deletes_first):
    def prune(epoch):
        Path("out", name.format(epoch)).unlink(missing_ok=True)
        shutil.rmtree(f"out/epoch-{epoch}", ignore_errors=True)

    def save(attempt, epoch):
        prune(epoch - 1 if deletes_first else 0)
        Path("out", name.format(epoch)).parent.mkdir(exist_ok=True)
        attempt.save(Path("out", name.format(epoch)))
        prune(epoch - 1)
        torch.save({"scores": torch.ones(3)}, "out/predictions.pt")
        Path("out/metrics.npy").write_text(str(epoch))

    first = begin_managed(1).save(BEST)
    for epoch in (1, 2):
        save(first, epoch)
    second = begin_managed(2)
    for epoch in (3, 4):
        save(second, epoch)
    assert (news(second), KEPT.parent.exists()) == ([], False)


@pytest.mark.parametrize("is_repeated", [False, True])
def test_its_copy_does_not_make_a_save_fail_after_every_restart(begin_managed, monkeypatch, is_repeated):
    begin_managed(1).save(BEST)
    second = begin_managed(2).save(BEST)
    monkeypatch.setattr(room, "current_rank", lambda: second.rank)
    assert room.make_room(OSError(errno.ENOSPC, "No space left on device"), LAST, will_repeat=is_repeated)
    (what,) = news(begin_managed(3).save(BEST))
    assert (KEPT.parent.exists(), "could not preserve" in what) == (is_repeated, not is_repeated)


def test_it_keeps_a_best_model_that_its_set_up_deletes(begin_managed):
    begin_managed(1).save(BEST)
    best = best_files()
    begin_managed(2, lambda: shutil.rmtree("out")).save(BEST)
    assert read(KEPT) == best


def test_its_failed_save_of_safetensors_leaves_the_file_as_without_zrun(begin_managed):
    with_safetensors(begin_managed(1))
    best = best_files()
    begin_managed(2)
    with pytest.raises(KeyError):
        native_files._save(("", "filename"), lambda *_: None, lambda **_: {}["x"], filename="out/best.safetensors")
    assert best_files() == best


@only_framework
@pytest.mark.parametrize(("fields", "is_kept"), [({}, False), ({"elsewhere": True}, True)])
def test_a_frameworks_checkpoint_is_kept_only_if_the_script_has_placed_it(begin_managed, fields, is_kept):
    Path("out").mkdir()
    Path("link").symlink_to("out")
    begin_managed(1).save(BEST)
    hooks.current().ledger.append("saving", id="a", path=str(Path("link/best.pt").absolute()), **fields)
    begin_managed(2).save(BEST)
    assert KEPT.exists() == is_kept


@only_framework
def test_with_only_a_frameworks_checkpoints_a_removal_does_not_ask_the_storage(begin_managed, monkeypatch):
    begin_managed(1).save(LAST)
    hooks.current().ledger.append("saving", id="a", path=str(LAST.absolute()))
    second = begin_managed(2)
    monkeypatch.setattr(replacement_keeper, "kept_files", SimpleNamespace(files_of=lambda _: fail(errno.EIO)))
    Path("out/probe").touch()
    Path("out/probe").unlink()
    assert not news(second)


@pytest.mark.parametrize("begin_managed", ["session"], indirect=True)
def test_a_session_records_each_file_with_weights_once(begin_managed):
    attempt = begin_managed(1)
    for number in range(3):
        torch.save({"scores": torch.ones(3)}, f"out/predictions-{number}.pt")
        attempt.save(BEST)
    entries = hooks.installed_tracker().ledger.read()
    assert [entry["path"] for entry in entries if entry["event"].startswith("session-")] == [str(BEST.absolute())]


def test_a_captured_loop_is_left_alone(begin, start):
    """zrun restores its best score."""
    run_first(begin)
    second = start(2)
    hooks.current().resumed_elsewhere()
    second.train(2).save(BEST)
    assert not KEPT.parent.exists()


class SmallDisk:
    """It has room for the saves that exist, and for `spare` more. With `is_quota`, its free space does not show that."""

    def __init__(self, monkeypatch, spare, *, is_quota=False):
        self.limit = self.used + spare * next(Path("out").iterdir()).stat().st_size
        monkeypatch.setattr(file_system, "free_bytes", lambda _: 1 << 40 if is_quota else int(self.limit - self.used))
        monkeypatch.setattr(os, "posix_fallocate", lambda _handle, _offset, size: self.require(size))

    @property
    def used(self):
        statuses = [path.stat() for path in Path().rglob("*") if path.suffix in (".pt", ".tmp")]
        return sum({status.st_ino: status.st_size for status in statuses}.values())

    def require(self, size):
        if self.used + size > self.limit:
            fail(errno.ENOSPC)

    def save(self, attempt, path, *, in_place=False):
        """Write to an open file, which zrun cannot repeat."""
        written = path if in_place else Path("out/new.tmp")
        with written.open("wb") as file:
            attempt.save(file)
        self.require(0)
        if not in_place:
            written.replace(path)


@pytest.mark.parametrize("is_quota", [False, True])
@pytest.mark.parametrize(("in_place", "spare"), [(True, 0.5), (False, 1.5)])
def test_saves_that_fit_without_the_copies_succeed(begin_managed, monkeypatch, in_place, spare, is_quota):
    begin_managed(1).save(BEST).save(LAST)
    disk = SmallDisk(monkeypatch, spare, is_quota=is_quota)
    for number in (2, 3):
        attempt = begin_managed(number)
        for path in (BEST, LAST, BEST):
            disk.save(attempt, path, in_place=in_place)
        assert news(attempt)


@pytest.mark.parametrize("is_quota", [False, True])
def test_the_copy_stays_until_a_growing_series_needs_its_room(begin, monkeypatch, is_quota):
    best = run_first(begin)
    disk = SmallDisk(monkeypatch, 3.5, is_quota=is_quota)
    second = begin(2).save(BEST)
    for epoch in (1, 2, 3):
        assert read(KEPT) == best
        disk.save(second, Path(f"out/epoch-{epoch}.pt"))
    assert "were deleted to leave room" in news(second)[-1]


def test_the_first_copy_does_not_go_for_the_next(begin_managed, monkeypatch):
    begin_managed(1).save(BEST).save(LAST)
    best = best_files()
    disk = SmallDisk(monkeypatch, 2.5)
    for number in (2, 3):
        attempt = begin_managed(number)
        for path in (BEST, LAST, BEST):
            disk.save(attempt, path)
        assert read(KEPT) == best


def test_a_copy_outlasts_the_write_for_which_there_is_just_room_but_not_the_next_step(begin, monkeypatch):
    best = run_first(begin)
    SmallDisk(monkeypatch, 1.1)
    second = begin(2)
    with BEST.open("wb") as file:
        second.save(file)
        assert read(KEPT) == best
    second.train()  # its logs may need the room
    assert not KEPT.exists()


def test_a_script_that_overwrites_its_files_keeps_the_copy(begin, monkeypatch):
    best = run_first(begin)
    monkeypatch.setattr(reserve, "_MARGIN_BYTES", 100, raising=False)
    Path("out/status.json").write_text("{}")
    disk = SmallDisk(monkeypatch, 0)
    disk.limit += 1.5 * BEST.stat().st_size
    second = begin(2)
    for path in (BEST, LAST, BEST):
        disk.save(second, path, in_place=True)
        Path("out/status.json").write_text("{}")
        second.train().save(path)
    assert read(KEPT) == best


def test_a_file_system_that_reports_no_size_is_not_full(begin, monkeypatch):
    best = run_first(begin)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=0, used=0, free=0))
    second = begin(2)
    atomically(second)
    second.train()
    assert read(KEPT) == best


def test_a_probe_without_fallocate_does_not_write_a_whole_save(begin, monkeypatch):
    run_first(begin)
    second = begin(2).save(BEST)
    written = []
    monkeypatch.setattr(reserve, "_PROBE_PIECE_BYTES", 100, raising=False)
    monkeypatch.setattr(reserve, "time", SimpleNamespace(monotonic=lambda: sum(written) / 200))
    monkeypatch.setattr(os, "posix_fallocate", lambda _handle, _offset, size: written.append(size))
    for epoch in (1, 2):
        with Path(f"out/epoch-{epoch}.pt").open("wb") as file:
            second.save(file)
    assert sum(written) == 200


def test_a_small_temporary_file_of_each_step_causes_no_further_probe(begin, monkeypatch):
    run_first(begin)
    second = begin(2).save(BEST)
    probes = []
    monkeypatch.setattr(os, "posix_fallocate", lambda *arguments: probes.append(arguments))
    for _ in range(3):
        Path("out/status.tmp").write_text("{}")
        Path("out/status.tmp").replace("out/status.json")
        second.train()
    assert len(probes) == 1


@pytest.mark.parametrize("has_recovered", [False, True])
def test_the_last_healthy_save_makes_room_only_once_the_loss_is_finite_again(begin, monkeypatch, has_recovered):
    attempt = begin(1).save(LAST).train(2)
    recorder_of(attempt.rank).watch(4, {"loss": 1.0})
    recorder_of(attempt.rank).watch(5, {"loss": math.nan})
    SmallDisk(monkeypatch, 1.5).save(attempt, LAST)
    if has_recovered:
        recorder_of(attempt.rank).watch(6, {"loss": 1.0})
    with Path("out/new.tmp").open("wb"):
        assert Path("run/preserved/before-step-5/last.pt").exists() != has_recovered


def test_a_large_cache_of_the_set_up_costs_no_copy(begin, start, monkeypatch):
    first = start(1)
    Path("out").mkdir()
    torch.save({"tokens": torch.ones(1 << 16)}, "cache.pt")
    first.train(2).save(BEST).save(LAST).train()
    best = best_files()
    SmallDisk(monkeypatch, 2.5)
    begin(2).save(BEST).save(LAST).train()
    assert read(KEPT) == best


def test_a_larger_save_of_this_attempt_counts(begin, monkeypatch):
    run_first(begin)
    SmallDisk(monkeypatch, 20)
    second = begin(2).save(BEST)
    torch.save({"average": torch.ones(3 * BEST.stat().st_size)}, "out/average.pt")
    second.train()
    assert not KEPT.exists()


@pytest.mark.parametrize("begin_managed", ["session"], indirect=True)
def test_a_sessions_own_checkpoint_is_no_save_of_the_script(begin_managed, monkeypatch):
    monkeypatch.setenv(env.CHECKPOINT_DIR, str(Path("checkpoints").absolute()))
    begin_managed(1).save(BEST)
    SmallDisk(monkeypatch, 1.5)
    begin_managed(2).save(BEST)
    Path("checkpoints").mkdir()
    Path("checkpoints/manifest.json").write_text("{}")
    assert KEPT.exists()


def test_each_deletion_has_its_own_words(begin_managed, monkeypatch):
    """The agent passes on equal news only once."""
    begin_managed(1).save(BEST).save(LAST)
    disk = SmallDisk(monkeypatch, 1.5)
    second = begin_managed(2)
    for path in (BEST, LAST, BEST):
        disk.save(second, path)
    assert len({what for what in news(second) if "were deleted" in what}) == 2


def test_each_rank_that_saves_counts(begin, monkeypatch):
    run_first(begin)
    begin(1, rank=1, world_size=2).save("out/shard.pt").train()
    SmallDisk(monkeypatch, 1.5)
    begin(2, world_size=2)
    with BEST.open("wb"):
        assert not KEPT.exists()


@pytest.mark.parametrize(("spare", "is_kept"), [(1.5, False), (2.5, True)])
def test_a_checkpoint_that_was_never_loaded_makes_room_too(begin, start, monkeypatch, spare, is_kept):
    begin(1).save(LAST).train()
    disk = SmallDisk(monkeypatch, spare)
    second = start(2).train(2)
    for _ in range(2):
        disk.save(second, LAST)
        second.train(2)
    assert Path("run/preserved/attempt-1/out/last.pt").exists() == is_kept


def test_a_plain_loop_gets_no_further_copy_once_one_has_made_it_fail(begin, monkeypatch):
    run_first(begin)
    second = begin(2).save(BEST).save(LAST).train()
    monkeypatch.setattr(room, "current_rank", lambda: second.rank)
    assert room.make_room(OSError(errno.ENOSPC, "No space left on device"), LAST)
    (what,) = news(begin(3).save(BEST))
    assert "could not preserve" in what


def test_no_listener_runs_while_a_save_is_preserved(begin):
    """It might wait for a thread that needs the keeper's lock."""
    first = begin(1)
    first.save(BEST)
    first.train().save(LAST)
    best = best_files()

    second = begin(2)
    with list_opened_files() as opened:
        into_an_open_file(second)
    assert opened.count(BEST.name) == 1
    assert read(KEPT) == best
