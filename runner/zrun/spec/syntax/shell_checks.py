"""Rejects the parts of a command that only a shell could carry out.

zrun runs no shell. Without these checks, `train.py > out.log` would pass `>` and `out.log` to the script as arguments.
"""

import re
import unicodedata
from typing import Final

from zrun.spec.syntax.problem import Wrong, quoted
from zrun.spec.syntax.shell_tokens import QUOTED

_EXPANSION: Final = re.compile(r"\$(?:[A-Za-z_]\w*|\{[^}]*\}?|\()|`|^~(?:/.*)?$")
"""What a shell would expand: a variable, a command substitution or a leading tilde."""
_OPERATOR: Final = re.compile(
    r"^\d*[<>]"  # a word that starts with a redirection, as in 2>errors
    r"|^[|&;]|[|&;]$"  # a pipe or a separator at either end of the word
    r"|&&|\|\||\|tee$|>&\d"  # &&, ||, |tee or >&1, even without a space before it
    r"|>[\w./-]*\.(?:log|txt|out|err)$"  # a redirection to a log, as in train.py>out.log
)
"""A shell's redirection, pipe or separator. Within a word, as in `--filter=len>5`, such a character is usually data."""
_SPECIAL_TOKEN: Final = re.compile(r"<[^<>]+>")
"""A tokenizer's special token, such as `<eos>`, which only looks like a redirection."""
_TYPOGRAPHIC: Final = re.compile(r"\xa0|^[\u2013\u2014](?=-?[a-z])|(?:^|(?<==))[\u2018\u201c]")
"""What word processors make of spaces, dashes and quotes. A lenient script would silently ignore such an option."""
_PROGRAM: Final = re.compile(r"[A-Za-z_][\w-]*|.*\.(?:py|sh)|.*python[\d.]*|.*/s?bin/.*")
"""What the first word of a command may look like: a bare name, a script, an interpreter, or a path in `bin`."""


def reject_shell_syntax(word: str) -> None:
    """Raise Wrong if the word has an expansion, a typographic character or an operator that no quotes protect."""
    if match := _EXPANSION.search(QUOTED.sub(_expandable_part, word)):
        hint = "write the value, or pass it after -- at launch; text in single quotes is passed as it is"
        raise Wrong(f"{quoted(match[0])} is not expanded, because zrun runs no shell", hint)
    if match := _TYPOGRAPHIC.search(QUOTED.sub("_", word)):
        hint = "retype it with plain spaces, dashes and quotes, or put it in quotes to pass it as it is"
        raise Wrong(f"{quoted(word)} contains the character {unicodedata.name(match[0])}", hint)
    if _OPERATOR.search(QUOTED.sub("_", word)) and not _SPECIAL_TOKEN.fullmatch(word):
        raise Wrong(f"{quoted(word)} is shell syntax, but zrun runs no shell", _advise_on_operator(word))


def _expandable_part(piece: re.Match[str]) -> str:
    """Return the part of a quoted piece in which a shell would expand variables: only the inside of double quotes.

    The dots around the result keep it from forming a variable's name with its neighbours.
    """
    inside = re.sub(r"\\.", "_", piece[0][1:-1], flags=re.DOTALL) if piece[0].startswith('"') else ""
    return f".{inside}."


def _advise_on_operator(word: str) -> str:
    if "&&" in word or word.endswith(";"):
        advice = "put earlier commands in setup; only a leading `cd DIR && ` may stay"
    elif word.endswith("&"):
        advice = "remove it, and use `zrun launch --detach`"
    elif ">" in word or word.startswith("|") or word.endswith("|tee"):
        advice = "remove the redirection: all output is kept, and `zrun logs JOB` prints it"
    else:
        advice = "move the command into a shell script"
    return f"{advice}. If it is an argument for the script, put it in quotes"


def reject_second_command(line: list[re.Match[str]], previous_word: str) -> None:
    """Raise Wrong if a further line, given as the matches of its words, starts a command of its own."""
    if _is_command(line, previous_word):
        command = quoted(" ".join(token[0] for token in line))
        hint = "run takes one command; if these are arguments, end the previous line with a backslash"
        raise Wrong(f"the line {command} starts a second command", hint)


def _is_command(line: list[re.Match[str]], previous_word: str) -> bool:
    """Return whether a further line looks like a command of its own, rather than more arguments."""
    first_token = line[0]
    first_word = first_token[0]
    is_indented = first_token.string[first_token.start() - 1] != "\n"
    if is_indented or first_word.startswith("-") or "=" in first_word:
        return False  # more arguments, such as `--lr 0.1` or `lr=0.1`
    if len(line) == 1 and previous_word.startswith("-") and "=" not in previous_word:
        return False  # an option's value
    # `./prepare --all` is a command, while `./data` alone is more likely an argument.
    return bool(_PROGRAM.fullmatch(first_word)) or (first_word.startswith("./") and len(line) > 1)
