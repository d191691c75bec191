"""The first node's agent says that a fault would stop the job, and takes that back."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.restart.edited_jobs import job, make, use
from tests.worker.hooked import install

from zrun.agent.monitor import edits
from zrun.cli.output.edits import describe_edits
from zrun.core.run_dir import RunFolder

__all__ = ["install", "job"]


@pytest.fixture
def monitor(job):
    job.start()
    use("model.py")
    use("settings.yaml")
    job.outside()
    paths = SimpleNamespace(job="job", folder=RunFolder(job.root / "run"), node="a")
    return edits.EditMonitor(paths, 1, pytest.fail)


def current_text(monitor):
    monitor.look()
    monitor.look()
    return "".join(finding.text for finding in monitor.findings if not finding.over)


def test_an_edit_is_reported_until_it_is_undone(job, monitor):
    job.edit("model.py", "RATE = 1  # a comment")
    assert current_text(monitor) == ""
    job.edit("model.py")
    assert current_text(monitor).endswith("model.py was edited")
    Path("settings.yaml").unlink()
    assert "settings.yaml was deleted" in current_text(monitor)
    make("model.py", "settings.yaml")
    assert current_text(monitor) == ""
    assert monitor.findings[0].over


def test_a_file_that_another_node_writes_is_not(job, monitor):
    job.start(node="b", place=1)
    Path("settings.yaml").write_text("RATE = 3")
    job.outside()
    assert current_text(monitor) == ""


def test_the_inputs_take_turns(job, monitor, monkeypatch):
    monkeypatch.setattr(edits, "MOST_STATS", 1)
    job.edit("settings.yaml")
    assert current_text(monitor) == ""
    assert "settings.yaml was edited" in current_text(monitor)


def test_describe_shows_the_diff_before_and_after_a_resume(job, monitor):
    job.edit("model.py")
    for title in ("since the job read them", "before attempt 2"):
        lines = list(describe_edits(RunFolder(job.root / "run")))
        assert lines[0].endswith(title)
        assert lines[-2:] == ["    -RATE = 1", "    +RATE = 2"]
        job.start(2, requested=2)
        use("model.py")
        job.outside()
