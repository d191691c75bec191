"""Source conventions: module names, docstrings, import cycles, and where the environment is read."""

import ast
import graphlib
import tomllib
from collections import Counter

import grimp
from tests.support.repository import ROOT

SOURCES = sorted(p for root in ("runner", "agent", "dashboard") for p in (ROOT / root).rglob("*.py"))
DRAWERS = {"utils", "common", "helpers", "manager", "base", "misc", "types"}


def test_packages_have_no_catch_all_modules() -> None:
    assert [str(p) for p in SOURCES if DRAWERS & set(p.relative_to(ROOT).with_suffix("").parts)] == []


def test_the_environment_is_touched_in_one_file_only() -> None:
    users = {str(p.relative_to(ROOT)) for p in SOURCES if "os.environ" in p.read_text() or "getenv" in p.read_text()}
    before_zrun_is_importable = {
        f"runner/zrun/core/command/{site}/sitecustomize.py" for site in ("site", "upload-site")
    }
    assert users <= {"runner/zrun/core/env.py", *before_zrun_is_importable}


def test_every_module_has_a_docstring() -> None:
    assert [str(p.relative_to(ROOT)) for p in SOURCES if not ast.get_docstring(ast.parse(p.read_text()))] == []


def test_every_package_offers_its_types() -> None:
    """zrun is a namespace package, so each package in it needs a marker of its own."""
    packages = [path.parent for path in ROOT.glob("*/zrun/*/__init__.py")]
    assert packages
    assert [package for package in packages if not (package / "py.typed").exists()] == []


def test_no_modules_import_each_other_in_a_cycle() -> None:
    """Imports inside functions and under TYPE_CHECKING count too."""
    packages = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["root_packages"]
    graph = grimp.build_graph(*packages, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert "zrun.client.lookup" in imports["zrun.client.job"]
    graphlib.TopologicalSorter(imports).prepare()  # raises CycleError, which lists the modules


def imported_modules(path):
    """Yield the dotted names that a file imports. A name after `from ... import` can be a module too."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def test_nothing_imports_from_a_test_module() -> None:
    """Code that several test modules share belongs in tests/support."""
    paths = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("benchmarks/**/*.py")]
    imports = [(path, name) for path in paths for name in imported_modules(path) if ".test_" in f".{name}"]
    assert imports == []


def test_no_two_classes_of_a_rank_share_a_name() -> None:
    packages = ("watch", "restart", "state", "capture", "worker")
    files = [path for package in packages for path in (ROOT / "agent/zrun" / package).rglob("*.py")]
    nodes = (node for path in files for node in ast.walk(ast.parse(path.read_text())))
    counts = Counter(node.name for node in nodes if isinstance(node, ast.ClassDef))
    assert [name for name, count in counts.items() if count > 1] == []
