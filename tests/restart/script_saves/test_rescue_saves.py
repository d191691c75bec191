"""Only a save for an exception that ends the script has the files that it replaces kept."""

import pytest
import torch
from tests.support.restart.attempts import attempt  # noqa: F401 - a fixture
from tests.support.watch.unwinding import calls_the_script
from tests.worker.hooked import install  # noqa: F401 - a fixture

from zrun.watch.steps.training import training_of


def fail_and_save():
    try:
        raise ValueError("bad batch")
    finally:
        torch.save({"step": 2}, "last.pt")


def go_on_and_save():
    try:
        int("x")
    except ValueError:
        torch.save({"step": 2}, "last.pt")


def save_and_go_on():
    try:
        fail_and_save()
    except ValueError:
        return


@pytest.mark.parametrize(("script", "kept_steps"), [(fail_and_save, [1]), (go_on_and_save, []), (save_and_go_on, [])])
def test_the_replaced_file_is_kept(attempt, tmp_path, script, kept_steps):  # noqa: F811
    tracker = attempt(1)
    tracker.rank.script_caller = calls_the_script.__code__
    training_of(tracker.rank).step = 1
    tracker.step_counted(1)
    torch.save({"step": 1}, "last.pt")
    calls_the_script(script)
    assert torch.load("last.pt") == {"step": 2}
    assert [torch.load(path)["step"] for path in tmp_path.glob("run/preserved/*/last.pt")] == kept_steps
