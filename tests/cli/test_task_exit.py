"""The exit code that a task of srun leaves for its batch script."""

import pytest

from zrun.cli.main import main
from zrun.cli.task_exit import record_exit


@pytest.fixture
def record(tmp_path, monkeypatch):
    folder = tmp_path / "exits"
    folder.mkdir()
    monkeypatch.setenv("ZRUN_EXIT_DIR", str(folder))
    monkeypatch.setenv("SLURM_STEP_ID", "0")
    monkeypatch.setenv("SLURM_PROCID", "3")
    return folder / "0.3"


def test_a_refused_command_leaves_its_code(record):
    assert main(["status", "--no-such-option"]) == 2
    assert record.read_text() == "2\n"


def test_a_task_counts_as_killed_until_its_outermost_command_ends(record):
    def command():
        record_exit(lambda: 0)
        assert record.read_text() == "137\n"
        return 105

    assert record_exit(command) == 105
    assert record.read_text() == "105\n"


def test_a_command_of_the_batch_script_itself_leaves_nothing(record, monkeypatch):
    monkeypatch.delenv("SLURM_STEP_ID")
    assert record_exit(lambda: 2) == 2
    assert not list(record.parent.iterdir())


def test_a_missing_directory_does_not_stop_the_command(record, capsys):
    record.parent.rmdir()
    assert record_exit(lambda: 0) == 0
    assert "will not learn the exit code" in capsys.readouterr().err
