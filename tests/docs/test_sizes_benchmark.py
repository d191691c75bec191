"""benchmarks/sizes knows every command and route, and still runs."""

from benchmarks.sizes import coverage
from benchmarks.sizes.__main__ import main


def test_every_command_and_route_is_timed_or_excused():
    assert coverage.find_unlisted() == [], "add them to benchmarks/sizes/rows.py"


def test_a_forgotten_route_is_found(monkeypatch):
    monkeypatch.setattr(coverage, "list_operations", lambda: {"zrun log", "zrun logs", "GET /api/jobs/{job}/new"})
    assert coverage.find_unlisted() == ["GET /api/jobs/{job}/new", "zrun log"]


def test_a_row_is_measured_at_both_sizes(capsys):
    main(["--project", "attempts", "--row", "zrun incidents", "--scale", "0.01"])
    assert capsys.readouterr().out.splitlines()[2].startswith("| 1 and 10 attempts | `zrun incidents` | ")
