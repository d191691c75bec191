"""Coordinator, agent and command line unpickle nothing: what they are made of is imported and looked through."""

import ast
import functools
import json
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAMS = """
import json, sys
import zrun.agent.shim.main, zrun.agent.main, zrun.coordinator.main, zrun.dashboard.pages
from zrun.cli.commands.table import COMMANDS
for entry in COMMANDS.values():
    entry.load()
print(json.dumps({n: m.__file__ for n, m in sys.modules.items() if n.startswith("zrun.") and getattr(m, "__file__", None)}))
"""
OPENERS = {
    "pickle",
    "_pickle",
    "marshal",
    "shelve",
    "dill",
    "cloudpickle",
    "joblib",
    "multiprocessing",
    "torch",
    "copyreg",
}
CALLS = {"eval", "exec", "read_pickle", "unsafe_load", "FullLoader"}


@pytest.fixture(scope="module")
def closure() -> dict[str, Path]:
    """Module -> file, of all that the three programs import, also what a function imports late."""
    done = subprocess.run([sys.executable, "-c", PROGRAMS], capture_output=True, text=True, check=True)
    found = {name: Path(path) for name, path in json.loads(done.stdout).items()}
    todo = list(found)
    while todo:
        for name in {name for name in _imports(found[todo.pop()]) if name.startswith("zrun.")} - set(found):
            path = _file_of(name, found)
            if path is not None:
                found[name] = path
                todo.append(name)
    return found


@functools.cache
def _imports(path: Path) -> set[str]:
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            found |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    return found


def _file_of(name: str, known: dict[str, Path]) -> Path | None:
    """Beside the modules of its room, which may be in another source root."""
    room, _, last = name.rpartition(".")
    beside = next((path.parent for module, path in known.items() if module.rpartition(".")[0] == room), None)
    path = beside / f"{last}.py" if beside is not None else None
    return path if path is not None and path.is_file() else None


def test_nothing_that_opens_pickles_is_imported_or_called(closure: dict[str, Path]) -> None:
    assert {
        "zrun.coordinator.api.agents",
        "zrun.agent.net.client",
        "zrun.client.http",
        "zrun.formats.checkpoint.manifest",
    } <= set(closure)
    found = []
    for name, path in sorted(closure.items()):
        if name.startswith("zrun.plan.") and "torch" in {one.partition(".")[0] for one in _imports(path)}:
            continue  # programs of their own with the user's python, which `plan` starts and never imports
        found += [f"{name} imports {one}" for one in _imports(path) if one.partition(".")[0] in OPENERS]
        for node in ast.walk(ast.parse(path.read_text())):
            called = node.func if isinstance(node, ast.Call) else None
            word = getattr(called, "id", None) or (getattr(called, "attr", "") if called is not None else "")
            if word in CALLS:
                found.append(f"{name} calls {word}")
    assert found == []


def test_numpy_and_yaml_read_no_objects(closure: dict[str, Path]) -> None:
    for name, path in closure.items():
        text = path.read_text()
        assert "allow_pickle=True" not in text, name
        assert "yaml.load(" not in text or "YAML(" in text, name
