"""The runs of a standing cluster open in `zrun dashboard` without its coordinator."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from fastapi.testclient import TestClient
from tests.coordinator.conftest import eventually
from tests.dashboard.stage import Show, raised
from tests.golden import shown
from tests.simulation.loggers import make_log
from tests.support.golden.releases import GOLDEN

from zrun.cli.dashboard import server
from zrun.cli.dashboard.catalog import RunCatalog
from zrun.cli.main import main
from zrun.client import registry
from zrun.client.lookup import Target
from zrun.client.stored import read_state, read_verdict
from zrun.coordinator.archive import ArchivedRun
from zrun.core.lenient_json import read_json
from zrun.core.run_dir import RunFolder


def read_archive(folder, resource=""):
    with TestClient(ArchivedRun(folder.job, folder, make_log([])).app) as client:
        response = client.get(f"/api/jobs/{folder.job}{resource}")
    assert response.status_code == 200, response.text
    return response.json()


def test_a_finished_run_is_shown_as_its_coordinator_has_shown_it(tmp_path, monkeypatch):
    show = Show(tmp_path)
    try:
        show.begin()
        show.fault(raised, 5)
        show.runs_again(2)
        show.served.post(f"/api/jobs/{show.job}/stop", {"now": True})
        folder = RunFolder(show.runs / show.job)
        eventually(lambda: read_state(folder) == "STOPPED")
        live = show.served.get(f"/api/jobs/{show.job}/page")
        incident = show.served.get(f"/api/jobs/{show.job}/incidents/1")
    finally:
        show.close()
    registry.register(show.job, "gpt2", folder.root, coordinator=show.served.address)

    catalog = RunCatalog(None, make_log([]))
    page = catalog.page(catalog.find("gpt2"))
    assert [page["now"][key] for key in ("state", "reason")] == [live["now"][key] for key in ("state", "reason")]
    for part, keys in {"attempts": ("attempt", "outcome", "at"), "incidents": ("rank", "headline", "at")}.items():
        stored, expected = ([[row[key] for key in keys] for row in one["story"][part]] for one in (page, live))
        assert stored == expected != []
    assert read_archive(folder, "/incidents/1")["traceback"] == incident["traceback"] is not None

    served = []
    monkeypatch.setattr(server, "serve", lambda target, *_: served.append(target.folder))
    assert main(["dashboard", "gpt2"]) == 0
    monkeypatch.setenv("ZRUN_COORDINATOR", show.served.address)
    assert (main(["dashboard", "gpt2"]), main(["dashboard", "other"])) == (0, 3)
    assert served == [folder, folder]


@pytest.mark.parametrize("archive", sorted(GOLDEN.glob("*/upgrade-cluster.tar.xz")), ids=lambda path: path.parent.name)
def test_the_runs_of_each_release_open(archive):
    with shown.unpacked(archive) as top:
        folders = list(map(RunFolder, top.glob("runs/*")))
        assert len(folders) == 3
        for folder in folders:
            with folder.events.open("a") as events:
                events.write('{"ts": "torn')
            status = read_archive(folder)
            verdict = read_json(folder.verdict_file)
            assert (status["state"], status["attempt"]) == (verdict["state"], verdict["attempt"])
            assert [one["headline"] for one in status["incidents"]] == [one["headline"] for one in verdict["incidents"]]
            for resource in ("/page", "/series", "/settings", "/ranks", "/nodes", "/events", "/checkpoints", "/logs"):
                read_archive(folder, resource)

            catalog = RunCatalog(None, make_log([]))
            registry.register(folder.job, "golden", folder.root)
            state = catalog.page(catalog.find(folder.job))["now"]["state"]
            assert state == ("UNKNOWN" if read_verdict(folder)["state"] in {"RUNNING", "PENDING"} else verdict["state"])


def test_a_run_that_two_requests_want_at_once_is_opened_once(tmp_path, monkeypatch):
    folder = RunFolder(tmp_path)
    folder.journal.touch()
    monkeypatch.setattr(Target, "has_final_state", lambda _: True)
    both_inside = threading.Barrier(2)

    def open_slowly(*_):
        with suppress(threading.BrokenBarrierError):
            both_inside.wait(timeout=0.5)
        return object()

    monkeypatch.setattr("zrun.cli.dashboard.catalog.ArchivedRun", open_slowly)
    catalog = RunCatalog(None, make_log([]))
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(lambda _: catalog.query(Target("a-000000", "a", folder), "/page", {}), range(2))
    assert first is second
