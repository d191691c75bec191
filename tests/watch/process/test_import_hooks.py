"""`when_imported` calls a function once, at the end of a module's import, and leaves no trace on the module."""

import importlib.util
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from zrun.watch.process import import_hooks
from zrun.watch.process.import_hooks import when_imported


@pytest.fixture(autouse=True)
def modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make `pack.part` and `wrong` importable."""
    (tmp_path / "pack").mkdir()
    (tmp_path / "pack" / "__init__.py").write_text("")
    (tmp_path / "pack" / "part.py").write_text("VALUE = 1\n")
    (tmp_path / "wrong.py").write_text("raise KeyError('its own')\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(import_hooks._FINDER, "waiting", {})
    yield
    for name in ("pack.part", "pack.other", "pack", "wrong"):
        sys.modules.pop(name, None)


def test_functions_run_in_order_after_execution_and_the_module_looks_unchanged() -> None:
    seen = []
    when_imported("pack.part", lambda module: seen.append(module.VALUE))
    when_imported("pack.part", lambda module: seen.append("second"))
    assert importlib.util.find_spec("pack.part") is not None
    assert seen == []
    part = __import__("pack.part").part
    assert seen == [1, "second"]
    assert part.__spec__.loader.get_source("pack.part") == "VALUE = 1\n"
    assert type(part.__loader__).__name__ == "SourceFileLoader"
    assert "exec_module" not in vars(part.__loader__)


def test_the_function_runs_at_once_for_a_module_that_is_already_imported() -> None:
    seen = []
    when_imported("json", seen.append)
    assert seen == [sys.modules["json"]]


def test_a_failed_import_raises_its_own_error_and_the_function_waits_for_one_that_works(tmp_path: Path) -> None:
    seen = []
    when_imported("wrong", seen.append)
    when_imported("pack.nowhere", seen.append)
    with pytest.raises(KeyError, match="its own"):
        __import__("wrong")
    with pytest.raises(ModuleNotFoundError):
        __import__("pack.nowhere")
    assert seen == []
    (tmp_path / "wrong.py").write_text("")
    assert [__import__("wrong")] == seen


def test_other_modules_of_a_shared_loader_still_import(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with zipfile.ZipFile(tmp_path / "code.zip", "w") as archive:
        for name in ("__init__", "part", "other"):
            archive.writestr(f"pack/{name}.py", "VALUE = 1")
    monkeypatch.syspath_prepend(tmp_path / "code.zip")
    seen = []
    when_imported("pack.part", lambda module: seen.append(module.__name__))
    assert importlib.util.find_spec("pack.part") is not None
    assert __import__("pack.other").other.VALUE == 1
    assert seen == []
    __import__("pack.part")
    assert seen == ["pack.part"]


def test_the_module_does_not_import_torch() -> None:
    code = "import sys, zrun.watch.process.import_hooks; print('torch' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout == "False\n"
