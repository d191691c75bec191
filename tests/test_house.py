"""Source conventions: module names, docstrings, import cycles, and where the environment is read."""

import ast
import graphlib
import tomllib
from collections import Counter
from pathlib import Path

import grimp
from tests.support.repository import ROOT

SOURCES = sorted(p for root in ("runner", "agent", "dashboard") for p in (ROOT / root).rglob("*.py"))
DRAWERS = {"utils", "common", "helpers", "manager", "base", "misc", "types"}
DECIDE_ABOUT_SAVED_WORK = (
    "agent/zrun/agent/job",
    "agent/zrun/agent/node_command.py",
    "agent/zrun/agent/run_storage.py",
    "agent/zrun/capture",
    "agent/zrun/convert",
    "agent/zrun/integrations",
    "agent/zrun/restart",
    "agent/zrun/state/disk",
    "agent/zrun/worker/command/earlier_launches.py",
    "agent/zrun/worker/command/launcher_hooks",
    "agent/zrun/worker/command/task_folders.py",
    "agent/zrun/worker/command/tasks",
    "agent/zrun/worker/standby.py",
    "agent/zrun/worker/startup/tree_removal.py",
    "runner/zrun/cli/commands/ckpt",
    "runner/zrun/cli/commands/running/remove.py",
    "runner/zrun/cli/housekeeping/forgetting.py",
    "runner/zrun/cli/housekeeping/removal.py",
    "runner/zrun/cli/launcher/first_node.py",
    "runner/zrun/cli/launcher/kubernetes.py",
    "runner/zrun/cli/launcher/resume_checks.py",
    "runner/zrun/cli/takeover.py",
    "runner/zrun/client",
    "runner/zrun/coordinator",
    "runner/zrun/core/auth",
    "runner/zrun/core/split_runs.py",
    "runner/zrun/core/storage",
    "runner/zrun/drill",
    "runner/zrun/formats",
    "runner/zrun/launch",
    "runner/zrun/spec/identity",
)
HIDE_ERRORS = {"exists", "is_file", "is_dir", "is_symlink", "glob", "rglob"}


def test_packages_have_no_catch_all_modules() -> None:
    assert [str(p) for p in SOURCES if DRAWERS & set(p.relative_to(ROOT).with_suffix("").parts)] == []


def test_the_environment_is_touched_in_one_file_only() -> None:
    users = {str(p.relative_to(ROOT)) for p in SOURCES if "os.environ" in p.read_text() or "getenv" in p.read_text()}
    before_zrun_is_importable = {
        f"runner/zrun/entry/{site}/sitecustomize.py" for site in ("site", "upload-site", "copy_site")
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


def hidden_errors(path):
    """Yield the uses of those methods of Path. Of the names, `reads` and the stores have `exists` too."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    with_arguments = {node.func for node in nodes if isinstance(node, ast.Call) and node.args}
    for node in nodes:
        if isinstance(node, ast.Attribute) and node.attr in HIDE_ERRORS:
            is_of_store = node.attr == "exists" and node in with_arguments
            if not is_of_store and ast.unparse(node.value) not in {"reads", "os.path"}:
                yield f"{path.relative_to(ROOT)}:{node.lineno}"


def test_no_decision_about_saved_work_takes_an_error_of_pathlib_for_a_missing_file() -> None:
    """Use zrun.core.storage.reads there."""
    places = [ROOT / place for place in DECIDE_ABOUT_SAVED_WORK]
    assert all(map(Path.exists, places))
    paths = [path for path in SOURCES if any(map(path.is_relative_to, places))]
    paths.remove(ROOT / "runner/zrun/core/storage/reads.py")
    assert [use for path in paths for use in hidden_errors(path)] == []
