"""Sphinx configuration, which builds the repository's Markdown pages into a site.

The pages must also read well in a repository browser, so they contain no Sphinx directive. The site's navigation is
made from the links of the manual's index instead. A link to a source file becomes a download.
"""

import re
import shutil
import tomllib
from pathlib import Path

from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx

ROOT = Path(__file__).resolve().parents[1]
PAGES_BESIDE_THE_CODE = [
    "SECURITY.md",
    "examples/README.md",
    "dashboard/README.md",
    "benchmarks/README.md",
    "benchmarks/records/README.md",
    "tests/README.md",
    "tests/golden/README.md",
    "tests/null_gpu/README.md",
]

project = "zrun"
release = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
extensions = ["myst_parser"]
root_doc = "README"
include_patterns = ["README.md", "docs/**", *PAGES_BESIDE_THE_CODE]
exclude_patterns = [".*", "dist", "runs"]
myst_heading_anchors = 4
highlight_language = "text"
smartquotes = False  # it would turn the two hyphens of an option into a dash

html_theme = "furo"
html_title = f"zrun {release}"
html_show_copyright = False
html_copy_source = False


def navigation() -> dict[str, list[str]]:
    """Group the pages by the heading under which the manual's index lists them last."""
    caption = "Manual"
    captions = {"docs/README.md": caption}
    for line in (ROOT / "docs/README.md").read_text().splitlines():
        if heading := re.match(r"###? (.+)", line):
            caption = heading[1]
        for link in re.findall(r"\]\(([\w/-]+\.md)\)", line):
            captions.pop(f"docs/{link}", None)
            captions[f"docs/{link}"] = caption

    groups: dict[str, list[str]] = {}
    for page, caption in captions.items():
        groups.setdefault(caption, []).append(page)
    return groups | {"In the repository": PAGES_BESIDE_THE_CODE}


def add_navigation(_app: Sphinx, page: str, source: list[str]) -> None:
    if page != root_doc:
        return
    for caption, pages in navigation().items():
        source[0] += "\n".join(["", "```{toctree}", ":hidden:", f":caption: {caption}", "", *pages, "```", ""])


def add_index(app: Sphinx, error: Exception | None) -> None:
    """Copy the first page to the name that a web server looks for."""
    if error is None:
        shutil.copy(app.outdir / f"{root_doc}.html", app.outdir / "index.html")


def setup(app: Sphinx) -> None:
    app.add_lexer("plain", TextLexer)  # the pages' name for text that the guides' tests do not expect as output
    app.connect("source-read", add_navigation)
    app.connect("build-finished", add_index)
