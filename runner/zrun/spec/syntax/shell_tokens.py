"""Cuts a command into words by the shell's rules for quotes, comments and continued lines."""

import re
from typing import Final

from zrun.spec.syntax.problem import Wrong

QUOTING: Final = r"""'[^']*'|"(?:\\.|[^"\\])*"|\\."""
"""Text in single quotes, text in double quotes, or one escaped character."""
QUOTED: Final = re.compile(QUOTING, re.DOTALL)
TOKEN: Final = re.compile(
    r"(?P<space>[ \t\r]+|\\[ \t\r]*(?:\n|\Z))"  # blanks, or a backslash that continues the line
    r"|(?P<newline>\n)"
    r"|(?P<comment>#[^\n]*)"
    rf"""|(?P<word>(?:{QUOTING}|[^ \t\r\n'"\\]+)+)"""  # quoted and bare text, as in --name="a b"
    r"|(?P<unclosed>.)",  # a quote without its partner
    re.DOTALL,
)


def words_by_line(text: str) -> list[list[re.Match[str]]]:
    """Return the words of each logical line, still with their quotes. Raises Wrong if a quote is not closed."""
    lines: list[list[re.Match[str]]] = [[]]
    for token in TOKEN.finditer(text):
        if token.lastgroup == "unclosed":
            raise Wrong(f"a quote is not closed ({token[0]})")
        if token.lastgroup == "newline":
            lines.append([])
        elif token.lastgroup == "word":
            lines[-1].append(token)
    return [line for line in lines if line]
