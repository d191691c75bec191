"""Splits a command into arguments by the shell's rules for quotes, comments and continued lines.

No shell runs, so syntax that needs one (operators, command substitution, a second command) is rejected. The exception
is the `&&` of a leading `cd DIR &&`.
"""

import re
from itertools import chain
from typing import Final

from zrun.spec.syntax.problem import Wrong
from zrun.spec.syntax.shell_checks import reject_second_command, reject_shell_syntax
from zrun.spec.syntax.shell_tokens import QUOTED, QUOTING, words_by_line
from zrun.spec.syntax.variables import REFERENCE, Variables, check_length

_ASSIGNMENT: Final = re.compile(r"[A-Za-z_]\w*=")
_PIECE: Final = re.compile(rf"{REFERENCE.pattern}|{QUOTING}|[^$'\"\\]+|.", re.DOTALL | re.ASCII)
"""One part of a word: a variable (the group `plain` or `braced` has its name), quoted text, or other text."""
_IN_DOUBLE_QUOTES: Final = re.compile(rf'{REFERENCE.pattern}|\\[\n"\\$`]', re.ASCII)
"""What a shell replaces inside double quotes: a variable, or one of these escapes."""


def split(text: str, variables: Variables | None = None) -> list[str]:
    """Return the arguments in `text`, or raise Wrong. Further lines of arguments need no backslash.

    Without `variables`, references to variables are rejected.
    """
    words: list[str] = []
    for line in words_by_line(text):
        # A further line must hold more arguments, such as `--lr 0.1`. Only after `cd DIR &&` may it begin a command.
        if words and words[-1] != "&&":
            reject_second_command(line, previous_word=words[-1])

        for token in line:
            word = check_length(token[0])
            if word == "&&" and _follows_cd(words):
                words.append(word)
            elif variables:
                # Hide from the check what `_expand` is able to expand: references to variables, and a leading `~`.
                reject_shell_syntax(REFERENCE.sub("_", word).removeprefix("~"))
                # As in a shell, NAME=VALUE is an assignment only before the command's first other word.
                assigns = all(_ASSIGNMENT.match(other) for other in chain([word], words))
                words += _expand(word, variables, assigns=assigns)
            else:
                reject_shell_syntax(word)
                words.append(QUOTED.sub(_unquote, word))

    if not words:
        raise Wrong("nothing to run")
    return words


def _follows_cd(words: list[str]) -> bool:
    """Whether the words so far are only `cd DIR`, perhaps several joined by `&&`."""
    # In `cd a && cd b`, the words 0 and 3 are "cd", and word 2 is "&&".
    return len(words) % 3 == 2 and set(words[::3]) == {"cd"} and set(words[2::3]) <= {"&&"}


def _expand(word: str, variables: Variables, *, assigns: bool) -> list[str]:
    """Expand and unquote a word. The value of an unquoted variable is split at blanks, except in an assignment.

    If X is `a b`, then `-$X` gives the two arguments `-a` and `b`, while `"-$X"` gives one.
    """

    def inside_quotes(match: re.Match[str]) -> str:
        """Return a variable's value, or the character after a backslash. An escaped line break vanishes."""
        return variables.require(match) if match[0][0] == "$" else match[0][1].strip("\n")

    assignment = word[: word.index("=") + 1] if assigns else ""
    # `home` is the expansion of a leading `~`, or empty.
    home, rest = variables.split_home(word[len(assignment) :])
    # Each list collects the pieces of one resulting argument. An empty string is a piece, so `""` stays an argument.
    arguments = [[assignment + home] if assignment or home else []]
    for piece in _PIECE.finditer(rest):
        if piece["plain"] or piece["braced"]:
            value = variables.require(piece)
            # The value's first word continues the current argument, and each further word begins a new one.
            first, *others = [value] if assigns else re.split(r"[ \t\n]+", value)
            if first:
                arguments[-1].append(first)
            arguments += [[other] if other else [] for other in others]
        elif piece[0].startswith('"'):
            arguments[-1].append(_IN_DOUBLE_QUOTES.sub(inside_quotes, piece[0][1:-1]))
        elif piece[0] != "\\\n":  # a backslash that continues the line adds nothing
            arguments[-1].append(QUOTED.sub(_unquote, piece[0]))
    return ["".join(parts) for parts in arguments if parts]


def _unquote(piece: re.Match[str]) -> str:
    """Return quoted text without its quotes and escapes, or an escaped character without its backslash."""
    text = piece[0]
    if text.startswith("'"):
        return text[1:-1]
    if text.startswith('"'):
        return re.sub(r'\\(?:\n|(["\\$`]))', r"\1", text[1:-1])
    return text[1].strip("\n")
