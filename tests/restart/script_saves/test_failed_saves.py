"""A save or a rename that has raised does not count as done."""

from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from tests.support.restart.handover import parse, run, save
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves.file_types import is_complete
from zrun.restart.script_saves import hooks

__all__ = ["install", "parse", "start"]


def save_until(record, state, path):
    """Interrupt torch.save before it writes `record`, as a device error or a signal handler does."""
    write_record = torch.PyTorchFileWriter.write_record

    def write_or_raise(writer, name, *arguments):
        if name == record:
            raise ValueError("interrupted")
        write_record(writer, name, *arguments)

    interruption = patch.object(torch.PyTorchFileWriter, "write_record", write_or_raise)
    with interruption, pytest.raises(ValueError, match="interrupted"):
        torch.save(state, path)


@pytest.mark.parametrize("record", ["data.pkl", "data/0", "data/9", "data/299"])
def test_an_interrupted_archive_is_incomplete(tmp_path, record):
    path = tmp_path / "last.pt"
    save_until(record, [torch.ones(2) for _ in range(300)], path)
    with pytest.raises(RuntimeError):
        torch.load(path)
    assert not is_complete(path)


@pytest.mark.parametrize("protocol", [2, 4])
@pytest.mark.parametrize(
    "state",
    [{}, {"0": 1}, {"1": torch.ones(0)}, ["1", *torch.ones(3, 2)], ["0", torch.ones(2, device="meta")]],
    ids=["empty", "no tensor", "empty tensor", "views", "meta"],
)
def test_a_whole_archive_is_complete_although_a_string_looks_like_a_key(tmp_path, state, protocol):
    torch.save(state, tmp_path / "last.pt", pickle_protocol=protocol)
    assert is_complete(tmp_path / "last.pt")


def test_a_restart_is_given_the_save_before_the_interrupted_one(start, parse):
    first = run(start(1), "out/step-{}.pt").train(2)
    save(first, 7, "out/step-{}.pt")
    save_until("data/0", torch.load("out/step-7.pt"), "out/step-7.pt")
    start(2)
    assert not Path("out/step-7.pt").exists()
    assert parse(("--resume", {})) == "out/step-4.pt"


def test_a_restart_need_not_read_the_draft_of_an_interrupted_save(start):
    start(1).train(2)
    save_until("data.pkl", {"step": 2}, "last.tmp")
    assert not start(2).train(30).of(RankEventKind.RESUME_RISK, "code")


def test_a_folder_that_could_not_be_renamed_keeps_its_files(start):
    first = start(1).train(2)
    save(first, 2, "out/step-2/model.pt", "staging/step-2/model.pt")
    with pytest.raises(OSError, match=r"not empty|exists"):
        Path("staging/step-2").rename("out/step-2")
    start(2)
    assert Path("staging/step-2/model.pt").absolute() in hooks.current().earlier_files
