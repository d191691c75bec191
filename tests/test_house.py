"""Source conventions: module names, docstrings, and where the environment is read."""

import ast
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
SOURCES = sorted(p for root in ("runner", "agent", "dashboard") for p in (ROOT / root).rglob("*.py"))
DRAWERS = {"utils", "common", "helpers", "manager", "base", "misc", "types"}


def test_packages_have_no_catch_all_modules() -> None:
    assert [str(p) for p in SOURCES if DRAWERS & set(p.relative_to(ROOT).with_suffix("").parts)] == []


def test_the_environment_is_touched_in_one_file_only() -> None:
    users = {str(p.relative_to(ROOT)) for p in SOURCES if "os.environ" in p.read_text() or "getenv" in p.read_text()}
    assert users <= {"runner/zrun/core/env.py"}


def test_every_module_has_a_docstring() -> None:
    assert [str(p.relative_to(ROOT)) for p in SOURCES if not ast.get_docstring(ast.parse(p.read_text()))] == []
