"""Finds the repository's files, and the links and anchors of its pages."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
TREES = ("agent", "benchmarks", "dashboard", "deploy", "docs", "examples", "runner", "tests")
FILES = [
    path
    for tree in TREES
    for path in sorted((ROOT / tree).rglob("*"))
    if path.is_file() and not {"runs", "drills", "__pycache__"} & set(path.relative_to(ROOT).parts)
]


def prose(page):
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def links(page):
    for link in re.findall(r"\]\(([^):\s]+)\)", prose(page)):
        path, _, anchor = link.partition("#")
        yield (page.parent / path).resolve() if path else page, anchor


def anchors(page):
    headings = re.findall(r"^#+ (.+)", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
