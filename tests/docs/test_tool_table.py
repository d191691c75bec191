"""Checks that the manual says of each tool what `./tests/run --programs` requires of it."""

from pathlib import Path

from tests.programs.table import format_table
from tests.programs.tools import TOOLS

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/reference/tools.md"


def test_the_table_of_tools_is_the_generated_one():
    assert f"\n\n{format_table()}\n\n" in PAGE.read_text(), "paste the output of `python -m tests.programs.table`"


def test_the_readme_has_each_tool_with_its_source_and_its_result():
    rows = [line for line in (ROOT / "README.md").read_text().splitlines() if line.startswith("| ")]
    for tool in TOOLS.values():
        (row,) = [row for row in rows if tool.title in row]
        assert ("zrun's state" in row) == (tool.source == "zrun"), tool.title
        assert row.endswith("| Yes |" if tool.exact_outputs else "| No |"), tool.title
