"""A release's lists of a job's files still tell those files from changed ones."""

from pathlib import Path
from unittest.mock import MagicMock

import pytest
from tests.golden import commands, runs
from tests.support.golden.releases import version_of

from zrun.formats.script_saves.ledger import Ledger
from zrun.launch import launch_output, launch_record
from zrun.restart.script_saves.extra_saves import ExtraSaves

HERE = Path(__file__).parent


def each_release_that_lists_files(name):
    archives = [path for path in sorted(HERE.glob(f"[0-9]*/{name}")) if version_of(path.parent) >= (0, 5)]
    assert archives
    return pytest.mark.parametrize("archive", archives, ids=lambda path: path.parent.name)


def read_extra_saves(folder):
    """Return them, and the newest entry of one."""
    (node,) = folder.glob("runs/*/node-*")
    entries = Ledger(node, 2, 0).read_earlier_attempts()
    saves = ExtraSaves(MagicMock())
    saves.take_over(entries)
    return saves, [entry for entry in entries if entry["event"] == "extra-save"][-1]


@each_release_that_lists_files("run-unedited-trainer.tar.xz")
def test_an_extra_save_may_be_deleted_only_while_it_has_the_listed_files(archive, tmp_path):
    runs.unpack(archive, tmp_path)
    saves, entry = read_extra_saves(tmp_path)
    largest_file, _, recorded_ns = entry["stamp"]
    assert Path(entry["path"], largest_file).stat().st_mtime_ns != recorded_ns, "an archive rounds the times"
    assert saves.find_reason_to_keep(entry["path"]) == ""
    Path(entry["path"], "notes.txt").touch()
    assert "notes.txt" in saves.find_reason_to_keep(entry["path"])


def test_an_extra_save_without_a_list_is_kept(tmp_path):
    runs.unpack(HERE / "0.4.0" / "run-unedited-trainer.tar.xz", tmp_path)
    saves, entry = read_extra_saves(tmp_path)
    assert "no list" in saves.find_reason_to_keep(entry["path"])


@each_release_that_lists_files("command-stages.tar.xz")
def test_the_results_of_a_finished_launch_may_grow_but_not_change(archive, tmp_path):
    commands.unpack(archive, tmp_path)
    (path,) = tmp_path.glob(f"{commands.WORK}/**/prepare-*/launch-first.json")
    stored = launch_record.read(path).results
    results = {str(tmp_path / Path(file).relative_to(commands.ROOT)): facts for file, facts in stored.items()}
    log = tmp_path / commands.WORK / "prepared.txt"
    log.write_text(f"{log.read_text()}more\n")
    assert launch_output.lost_results(results) == []
    log.write_text("replaced\n")
    assert launch_output.lost_results(results) == [str(log)]
