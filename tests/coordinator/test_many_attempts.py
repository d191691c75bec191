"""A coordinator builds these views at every change of a job, so they must grow no faster than its attempts."""

import cProfile
import pstats

from benchmarks.sizes import projects
from tests.simulation.loggers import make_log

from zrun.coordinator.archive import ArchivedRun


def count_calls(place, attempts, monkeypatch):
    place.mkdir()
    monkeypatch.chdir(place)
    monkeypatch.setenv("XDG_STATE_HOME", str(place))
    folder = projects.make_run(attempts=attempts, saves=2)
    archive = ArchivedRun(folder.job, folder, make_log())
    with cProfile.Profile() as profile:
        page = archive.dashboard_state()
    assert page["now"]["attempt"] == attempts
    return pstats.Stats(profile).total_calls


def test_the_views_of_a_job_take_no_more_calls_for_each_further_attempt(tmp_path, monkeypatch):
    few, more, most = (count_calls(tmp_path / str(count), count, monkeypatch) for count in (4, 16, 28))
    assert most - more < 1.1 * (more - few)
