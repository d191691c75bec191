"""What becomes of the files that a save in the script's cleanup has replaced."""

import pytest

from zrun.formats.script_saves import rescue_files
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.save_replay import replay_saves


class Saves:
    """Writes files with their step as content, and the ledger that the ranks would."""

    def __init__(self, folder):
        self.folder = folder
        self.entries = []

    def _note(self, event, rank, **fields):
        self.entries.append({"event": event, "attempt": 1, "rank": rank, **fields})

    def write(self, name, step, rank=0):
        (self.folder / name).write_text(str(step))
        self._note("written", rank, path=str(self.folder / name), step=step, kind=Kind.STATE, save=[1, step])

    def rescue(self, name, step, rank=0, *, joint=True):
        place = self.folder / "preserved" / f"replaced-{name}" / name
        place.parent.mkdir(parents=True)
        (self.folder / name).rename(place)
        self.write(name, step, rank)
        self._note(rescue_files.KEPT, rank, path=str(self.folder / name), place=str(place), step=step, joint=joint)

    def steps(self):
        return [int(path.read_text()) for path in sorted(self.folder.glob("*.pt"))]


@pytest.fixture
def sharded(tmp_path):
    saves = Saves(tmp_path)
    for rank in (0, 1):
        saves.write(f"shard-{rank}.pt", 20, rank)
    return saves


def test_a_save_that_lacks_a_shard_is_undone_whoever_looks_first(sharded):
    sharded.rescue("shard-0.pt", 25)
    undone = rescue_files.settle(sharded.entries)
    assert rescue_files.settle(sharded.entries) == undone
    assert sharded.steps() == [20, 20]
    assert sorted(int(path.read_text()) for path in sharded.folder.glob("preserved/*/*.pt")) == [25]
    (save,) = replay_saves(rescue_files.without_undone(sharded.entries, [undone.fields]))
    assert (save.id.step, len(save.files), save.has_lost_files) == (20, 2, False)


@pytest.mark.parametrize("steps", [[25, 25], [25, 26]])
def test_a_save_of_all_ranks_stays_and_nothing_is_left_over(sharded, steps):
    for rank, step in enumerate(steps):
        sharded.rescue(f"shard-{rank}.pt", step, rank)
    assert [rescue_files.settle(sharded.entries) for _ in range(2)] == [None, None]
    assert (sharded.steps(), (sharded.folder / "preserved").exists()) == (steps, False)


def test_the_save_of_a_rank_that_trains_alone_stays(sharded):
    sharded.rescue("shard-0.pt", 25, joint=False)
    assert (rescue_files.settle(sharded.entries), sharded.steps()) == (None, [25, 20])


def test_a_save_with_fewer_kinds_of_files_than_the_regular_one_stays(sharded):
    sharded.write("last.pt", 20)
    sharded.rescue("last.pt", 25)
    assert (rescue_files.settle(sharded.entries), sharded.steps()) == (None, [25, 20, 20])


@pytest.mark.parametrize("step", [20, 25])
def test_a_truncated_file_is_put_back_and_its_save_counts_again(tmp_path, step):
    saves = Saves(tmp_path)
    saves.write("last.pt", 20)
    saves.rescue("last.pt", step)
    (tmp_path / "last.pt").write_bytes(b"")
    undone = rescue_files.settle(saves.entries)
    (save,) = replay_saves(rescue_files.without_undone(saves.entries, [undone.fields]))
    assert (saves.steps(), save.id.step, save.state_files) == ([20], 20, [tmp_path / "last.pt"])
