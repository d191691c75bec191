"""The script that starts its own ranks."""

from tests.support.repository import ROOT

SCRIPT = ROOT / "tests/e2e/scripts/own_ranks.py"


def held_pid(folder, group=1):
    path = folder.folder / f"group-{group}.pid"
    folder.until("the worker holds", path.exists, 120)
    return int(path.read_text())
