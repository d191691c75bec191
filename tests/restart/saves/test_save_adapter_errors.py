"""The errors of a save adapter are no errors of the script."""

from tests.support.watch.error_notes import reported
from tests.worker.stage import Stage


def test_an_exception_that_an_extra_save_is_handling_is_not_reported(stage: Stage) -> None:
    """shutil.move copies inside an except clause, and the grace period may end there."""
    script = """
from zrun.restart.saves.adapter_calls import problem_of
def move():
    try:
        raise OSError("another file system")
    except OSError:
        time.sleep(0.6)
problem_of(move)
"""
    assert reported(stage, script) == []
    assert stage.notes("finished")
