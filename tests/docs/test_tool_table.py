"""Checks that the manual says of each tool what `./tests/run --programs` requires of it."""

from pathlib import Path

from tests.programs.table import format_table

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/tools.md"


def test_the_table_of_tools_is_the_generated_one():
    assert f"\n\n{format_table()}\n\n" in PAGE.read_text(), "paste the output of `python -m tests.programs.table`"
