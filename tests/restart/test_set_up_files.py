"""A restarted rank does not read ahead of rank 0 in the files of an earlier set-up."""

import os
import time
from functools import partial
from types import SimpleNamespace

import pytest

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.core.run_dir import RunFolder
from zrun.formats import set_ups
from zrun.restart import set_up_files
from zrun.watch.rank.context import RankContext


class Restart:
    """Attempt 2 of two ranks. Attempt 1 has published `file` in its set-up."""

    def __init__(self, folder, monkeypatch):
        run = RunFolder(folder / "run")
        run.root.mkdir()
        monkeypatch.setenv(env.RUN_DIR, str(run.root))
        self.monkeypatch = monkeypatch
        self.file = folder / "port"
        self.file.write_text("old")
        os.utime(self.file, (1005, 1005))
        set_ups.record_end(run, 1, 1000, 1010)
        self.ranks = [set_up_files.SetUpFiles(RankContext(number, 2, 2, RankSettings())) for number in (0, 1)]

    def read(self, rank):
        self.ranks[rank].before_open("open", (str(self.file), "r", os.O_RDONLY))
        return self.file.read_text()

    def form_group(self, rank):
        list(self.ranks[rank].around_group())

    def read_during(self, *events):
        """Have rank 1 read, with one event in each of its pauses. Return the text and the seconds that it has waited."""
        pauses = []

        def pause(seconds):
            if len(pauses) < len(events):
                events[len(pauses)]()
            pauses.append(seconds)

        self.monkeypatch.setattr(set_up_files, "time", SimpleNamespace(sleep=pause, time=time.time))
        return self.read(1), sum(pauses)


@pytest.fixture
def restart(tmp_path, monkeypatch):
    return Restart(tmp_path, monkeypatch)


def test_a_rank_waits_for_the_whole_new_value(restart):
    file = restart.file
    writes = [partial(file.write_text, text) for text in ("", "", "ne", "new")]
    assert restart.read_during(file.unlink, *writes) == ("new", 1.5)


def test_a_file_that_rank_0_reads_too_is_meant_to_last(restart):
    assert restart.read_during(lambda: restart.read(0)) == ("old", 0.25)


def test_the_wait_ends_with_the_set_up_of_rank_0(restart):
    assert restart.read_during(lambda: restart.form_group(0)) == ("old", 0.25)


@pytest.mark.parametrize("modified", [900, 1100])
def test_inputs_and_checkpoints_are_read_at_once(restart, modified):
    os.utime(restart.file, (modified, modified))
    assert restart.read_during() == ("old", 0)


@pytest.mark.parametrize(("later", "is_named"), [("old", False), ("new", True)])
def test_the_wait_is_limited_and_a_later_change_is_named(restart, capsys, later, is_named):
    assert restart.read_during() == ("old", 50)
    restart.file.write_text(later)
    restart.form_group(1)
    assert (f"has read {restart.file} as an earlier start had left it" in capsys.readouterr().err) == is_named
