"""Checks that the manual says of each tool what `./tests/run --programs` requires of it."""

import re
from pathlib import Path

from tests.programs.table import format_table
from tests.programs.tools import TOOLS

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/reference/tools.md"


def test_the_table_of_tools_is_the_generated_one():
    assert f"\n\n{format_table()}\n\n" in PAGE.read_text(), "paste the output of `python -m tests.programs.table`"


def test_the_readme_names_only_tools_that_are_tested():
    names = re.search(r"tools\.md\) \| (.*) and others", (ROOT / "README.md").read_text())[1]
    assert set(names.split(", ")) <= {tool.title for tool in TOOLS.values()}
