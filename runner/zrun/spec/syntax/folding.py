r"""Undoes YAML's folding of a command that a job file spreads over several lines.

YAML joins the lines `train.py \` and `--lr 0.1` into `train.py \ --lr 0.1`. The backslash would then escape a space,
instead of continuing its line. Likewise, a comment would swallow all later lines.
"""

import re

from zrun.spec.syntax.shell_tokens import TOKEN


def restore_line_breaks(value: str, source: str) -> str:
    """Restore the line breaks that YAML folded into spaces, where they matter: after a backslash or a comment.

    Args:
        value: A scalar as YAML read it.
        source: The same scalar in the file.

    """
    # YAML folds nothing in a literal block, `|`.
    if "\n" not in source or source.startswith("|"):
        return value

    # Strip YAML's own syntax from the source lines: the header of a folded block, or the quotes and their escapes.
    lines = [line.strip() for line in source.splitlines()]
    if source.startswith(">"):
        lines = lines[1:]
    elif source.startswith("'"):
        lines = [line.replace("''", "'") for line in (lines[0][1:], *lines[1:-1], lines[-1][:-1])]
    elif source.startswith('"'):
        lines = [re.sub(r'\\(["\\])', r"\1", line) for line in (lines[0][1:], *lines[1:-1], lines[-1][:-1])]

    # Find each source line in the value, and put its break back if it ends in a comment or a continuation.
    end = 0
    for line in filter(None, lines):
        start = value.find(line, end)
        if start < 0:
            continue
        end = start + len(line)
        if value[end : end + 1] == " " and ("#" in line or line.endswith("\\")):
            # The `#` or the backslash may be quoted. To find out, tokenize the text so far with the break put back.
            tokens = list(TOKEN.finditer(value[:end] + "\n"))
            kinds = [token.lastgroup for token in tokens]
            if "unclosed" in kinds:
                continue  # the break would be inside quotes
            is_continuation = kinds[-1] != "newline"  # a backslash has swallowed the break
            if is_continuation or kinds[-2] == "comment":
                value = f"{value[:end]}\n{value[end:]}"
    return value
