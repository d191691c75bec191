"""Checks that the architecture page's walks and the contributor's recipes cite code that exists."""

import ast
import re
from pathlib import Path

import pytest

PAGE = Path(__file__).resolve().parents[2] / "docs/internals/architecture.md"
CITING_PAGES = (PAGE, PAGE.parents[1] / "contributing.md")
WALKS = ("A launch", "A step", "A hang", "A restart", "Taking over a launch")
CITATION = re.compile(r"`([\w.]+)` in \[([^]]+)\]\(([^)]+)\)")
"""For example: `Viewer.run` in [cli/launcher/follow.py](../../runner/zrun/cli/launcher/follow.py)"""


def steps(walk):
    section = PAGE.read_text().partition(f"\n## {walk}\n")[2].partition("\n## ")[0]
    return re.findall(r"^\d+\. .*(?:\n {3,}.*)*", section, re.MULTILINE)


def definitions(scope, prefix=""):
    """Yield the names of the functions, classes and constants, and `Class.method` for their methods."""
    for node in scope.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield prefix + node.name
        if isinstance(node, ast.Assign):
            yield from (prefix + ast.unparse(target) for target in node.targets)
        if isinstance(node, ast.ClassDef):
            yield from definitions(node, f"{prefix}{node.name}.")


@pytest.mark.parametrize("walk", WALKS)
def test_every_step_of_a_walk_cites_its_code(walk):
    assert steps(walk)
    assert [step for step in steps(walk) if not CITATION.search(step)] == []


@pytest.mark.parametrize("page", CITING_PAGES, ids=lambda page: page.name)
def test_every_cited_name_is_defined_in_its_file(page):
    missing = [
        f"{name} in {path}"
        for name, _, path in CITATION.findall(page.read_text())
        if name not in definitions(ast.parse((page.parent / path).read_text()))
    ]
    assert missing == []


@pytest.mark.parametrize("page", CITING_PAGES, ids=lambda page: page.name)
def test_a_link_that_shows_a_path_leads_there(page):
    links = re.findall(r"\[(\w+/[\w/.]+)\]\(([^)]+)\)", page.read_text())
    assert links
    assert [(shown, path) for shown, path in links if not path.endswith(f"/{shown}")] == []
