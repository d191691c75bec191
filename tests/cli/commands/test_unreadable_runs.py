"""A run whose directory cannot be read fails only the commands that depend on it."""

import errno
import json
import os

import pytest
import structlog
from tests.support.failing_lookups import fail_folder

from zrun.cli.dashboard.catalog import RunCatalog
from zrun.cli.main import main
from zrun.client import lookup, registry

LOST = "old-0000aa"
OTHER = "new-0000bb"


@pytest.fixture(params=[errno.EACCES, errno.ESTALE], ids=["forbidden", "stale"])
def code(request):
    return request.param


@pytest.fixture
def other_run(make_run, tmp_path, monkeypatch, code):
    """A readable run, which is listed after an unreadable one."""
    (mount := tmp_path / "mount").mkdir()
    registry.register(LOST, "old", make_run(LOST, state="FAILED").root.rename(mount / LOST))
    fail_folder(monkeypatch, mount, code)
    return make_run(OTHER, state="FAILED")


@pytest.mark.usefixtures("other_run")
def test_the_list_says_why_it_has_no_state(capsys, code):
    assert main(["ls", "--json"]) == 0
    other, lost = json.loads(capsys.readouterr().out)
    assert (other["state"], lost["state"]) == ("FAILED", "UNKNOWN")
    assert os.strerror(code) in lost["reason"]


@pytest.mark.usefixtures("other_run")
def test_the_dashboard_lists_it_too(code):
    catalog = RunCatalog(None, structlog.get_logger())
    other, lost = catalog.summaries(0, 10)["jobs"]
    assert (other["state"], lost["state"]) == ("FAILED", "UNKNOWN")
    assert os.strerror(code) in lost["reason"]
    assert [job["job"] for job in catalog.summaries(0, 10, "failed")["jobs"]] == [OTHER]


@pytest.mark.usefixtures("other_run")
@pytest.mark.parametrize("job", [[], [OTHER]])
def test_another_runs_status_is_shown(capsys, job):
    assert main(["status", "--json", *job]) == 0
    assert json.loads(capsys.readouterr().out)["state"] == "FAILED"


@pytest.mark.usefixtures("other_run")
def test_its_own_status_names_the_error(capsys, code):
    assert main(["status", LOST]) == 1
    assert os.strerror(code) in capsys.readouterr().err


def test_it_stays_registered_through_a_compaction(other_run, monkeypatch):
    monkeypatch.setattr(registry, "_LONGEST", 0)
    registry.register(OTHER, "new", other_run.root)
    assert [json.loads(line)["job"] for line in registry.registry_path().read_text().splitlines()] == [LOST, OTHER]


def test_nothing_is_deleted_that_it_may_need_once_its_storage_is_back(other_run, capsys, code):
    assert main(["rm", "--yes", OTHER]) == 1
    message = capsys.readouterr().err
    assert f"{LOST} cannot be read ({os.strerror(code)})" in message
    assert other_run.root.exists()

    path = registry.registry_path()
    assert f"delete its lines from {path}" in message
    path.write_text("".join(line for line in path.read_text().splitlines(keepends=True) if LOST not in line))
    assert main(["rm", "--yes", OTHER]) == 0
    assert not other_run.root.exists()


def test_nothing_is_deleted_if_only_its_files_cannot_be_read(make_run, monkeypatch, capsys, code):
    fail_folder(monkeypatch, make_run(LOST, state="FAILED").root, code)
    other_run = make_run(OTHER, state="FAILED")
    assert main(["rm", "--yes", OTHER]) == 1
    assert f"{LOST} cannot be read" in capsys.readouterr().err
    assert other_run.root.exists()


def test_a_colleagues_job_is_left_to_its_coordinator(tmp_path, monkeypatch):
    fail_folder(monkeypatch, tmp_path / "home", errno.EACCES)
    assert lookup.locate(LOST, "old", str(tmp_path / "home" / LOST), "http://127.0.0.1:1").folder is None
