"""The names and entry points of earlier releases still lead to the code, wherever that has moved."""

import importlib
import importlib.util
import pkgutil
import re
import runpy
import sys
from pathlib import Path

import pytest
from tests.golden.interface import LAZY_CLASSES

HERE = Path(__file__).parent
FORWARDED = {
    "zrun.agent.keeper": "zrun.agent.shim.main",
    "zrun.cli.over_ssh": "zrun.launch.supervisor.ssh_agents",
    "zrun.cli.streams.console_process": "zrun.launch.streams.console_process",
    "zrun.cli.supervisor": "zrun.launch.supervisor.main",
    "zrun.cli.supervisor.main": "zrun.launch.supervisor.main",
    "zrun.cli.supervisor.ssh_agents": "zrun.launch.supervisor.ssh_agents",
    "zrun.core.storage.probe": "zrun.formats.checkpoint.probe",
    "zrun.core.store_look": "zrun.formats.checkpoint.probe",
    "zrun.worker.native.extension": "zrun.watch.native.extension",
    "zrun.worker.recorder_built": "zrun.watch.native.extension",
    "zrun.worker.sweep": "zrun.worker.link_benchmark",
}
"""The entry points that have moved, each with its present module."""
DISPENSABLE = {"zrun.agent.head_start.forerunner", "zrun.core.import_ahead"}
"""With these, 0eb8d70c only began its imports early. It goes on without them."""


def released(name):
    return sorted({line for path in HERE.glob(f"*/{name}") for line in path.read_text().splitlines()})


def source_of(module):
    """Return the text that `python -m` would run."""
    spec = importlib.util.find_spec(module)
    assert spec is not None, f"{module} is gone; leave a module there that forwards to its new place"
    if spec.submodule_search_locations is not None:
        return source_of(f"{module}.__main__")
    return Path(spec.origin).read_text()


def test_every_forwarded_module_is_a_released_entry_point():
    assert FORWARDED.keys() | DISPENSABLE <= set(released("entry-points.txt"))


@pytest.mark.parametrize("module", sorted(set(released("entry-points.txt")) - DISPENSABLE))
def test_a_released_entry_point_has_code_to_run(module):
    source = source_of(FORWARDED.get(module, module))
    assert '\nif __name__ == "__main__":' in source
    assert "Forwards to" not in source, "add it to FORWARDED, with its final place"


@pytest.mark.parametrize(("old", "new"), FORWARDED.items())
def test_a_moved_entry_point_runs_the_present_module_with_its_arguments_and_status(old, new, tmp_path, monkeypatch):
    package, _, name = new.rpartition(".")
    (tmp_path / f"{name}.py").write_text("import sys\nsys.exit((__name__, __spec__.name, sys.argv[1:]))\n")
    parent = importlib.import_module(package)
    monkeypatch.setattr(parent, "__path__", [str(tmp_path), *parent.__path__])
    monkeypatch.delitem(sys.modules, new, raising=False)
    monkeypatch.setattr(sys, "argv", ["-m", "first", "--second"])
    with pytest.raises(SystemExit) as ended:
        runpy.run_module(old, run_name="__main__", alter_sys=True)
    assert ended.value.code == ("__main__", new, ["first", "--second"])


@pytest.mark.extended
@pytest.mark.parametrize("path", [fact for fact in released("interface.txt") if re.fullmatch(r"zrun[\w.]+:\w+", fact)])
def test_a_released_name_is_the_object_that_its_present_module_defines(path):
    """A copy would break `isinstance` and `except`. test_public_interface.py checks the signatures."""
    value = pkgutil.resolve_name(path)
    assert value.__name__ == path.partition(":")[2]
    if path in LAZY_CLASSES:  # a function makes it
        assert pkgutil.resolve_name(path) is value
    else:
        assert getattr(importlib.import_module(value.__module__), value.__name__) is value


def test_session_is_also_in_its_first_module():
    from zrun.state.session.session import Session

    assert pkgutil.resolve_name("zrun.worker.session:Session") is pkgutil.resolve_name("zrun.worker:Session") is Session
    with pytest.raises(ImportError):
        from zrun.worker.session import Other  # noqa: F401
