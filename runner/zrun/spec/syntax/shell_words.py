"""Splits a command into arguments by the shell's rules for quotes, comments and continued lines.

No shell runs, so syntax that needs one (operators, command substitution, a second command) is rejected. The exception
is the `&&` of a leading `cd DIR &&`.

`split` cuts the text into lines of words (`_lines`), checks each word (`_reject_shell_syntax`), and then expands its
variables and removes its quotes (`_expand`). A command from a job file first goes through `unfold`, because YAML may
have joined its lines.
"""

import re
import unicodedata
from itertools import chain
from typing import Final

from zrun.spec.syntax.problem import Wrong, quoted
from zrun.spec.syntax.variables import REFERENCE, Variables, check_length

_QUOTING: Final = r"""'[^']*'|"(?:\\.|[^"\\])*"|\\."""
"""Text in single quotes, text in double quotes, or one escaped character."""
_QUOTED: Final = re.compile(_QUOTING, re.DOTALL)
_TOKEN: Final = re.compile(
    r"(?P<space>[ \t\r]+|\\[ \t\r]*(?:\n|\Z))"  # blanks, or a backslash that continues the line
    r"|(?P<newline>\n)"
    r"|(?P<comment>#[^\n]*)"
    rf"""|(?P<word>(?:{_QUOTING}|[^ \t\r\n'"\\]+)+)"""  # quoted and bare text, as in --name="a b"
    r"|(?P<unclosed>.)",  # a quote without its partner
    re.DOTALL,
)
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
_ASSIGNMENT: Final = re.compile(r"[A-Za-z_]\w*=")
_PIECE: Final = re.compile(rf"{REFERENCE.pattern}|{_QUOTING}|[^$'\"\\]+|.", re.DOTALL | re.ASCII)
"""One part of a word: a variable (the group `plain` or `braced` has its name), quoted text, or other text."""
_IN_DOUBLE_QUOTES: Final = re.compile(rf'{REFERENCE.pattern}|\\[\n"\\$`]', re.ASCII)
"""What a shell replaces inside double quotes: a variable, or one of these escapes."""
_PROGRAM: Final = re.compile(r"[A-Za-z_][\w-]*|.*\.(?:py|sh)|.*python[\d.]*|.*/s?bin/.*")
"""What the first word of a command may look like: a bare name, a script, an interpreter, or a path in `bin`."""


def split(text: str, variables: Variables | None = None) -> list[str]:
    """Return the arguments in `text`, or raise Wrong. Further lines of arguments need no backslash.

    Without `variables`, references to variables are rejected.
    """
    words: list[str] = []
    for line in _lines(text):
        if words and words[-1] != "&&" and _is_command(line, words[-1]):
            command = quoted(" ".join(token[0] for token in line))
            hint = "run takes one command; if these are arguments, end the previous line with a backslash"
            raise Wrong(f"the line {command} starts a second command", hint)

        for token in line:
            word = check_length(token[0])
            if word == "&&" and _follows_cd(words):
                words.append(word)
                continue

            # Hide from the check what `_expand` is able to expand.
            _reject_shell_syntax(REFERENCE.sub("_", word).removeprefix("~") if variables else word)
            # As in a shell, NAME=VALUE is an assignment only before the command's first other word.
            assigns = all(_ASSIGNMENT.match(other) for other in chain([word], words))
            words += _expand(word, variables, assigns=assigns) if variables else [_QUOTED.sub(_unquote, word)]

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
    # Each field collects the pieces of one resulting argument. An empty string is a piece, so `""` stays one.
    fields = [[assignment + home] if assignment or home else []]
    for piece in _PIECE.finditer(rest):
        if piece["plain"] or piece["braced"]:
            value = variables.require(piece)
            first, *others = [value] if assigns else re.split(r"[ \t\n]+", value)
            if first:
                fields[-1].append(first)
            fields += [[other] if other else [] for other in others]
        elif piece[0].startswith('"'):
            fields[-1].append(_IN_DOUBLE_QUOTES.sub(inside_quotes, piece[0][1:-1]))
        elif piece[0] != "\\\n":
            fields[-1].append(_QUOTED.sub(_unquote, piece[0]))
    return ["".join(parts) for parts in fields if parts]


def unfold(value: str, source: str) -> str:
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
            tokens = list(_TOKEN.finditer(value[:end] + "\n"))
            kinds = [token.lastgroup for token in tokens]
            if "unclosed" in kinds:
                continue  # the break would be inside quotes
            is_continuation = kinds[-1] != "newline"  # a backslash has swallowed the break
            if is_continuation or kinds[-2] == "comment":
                value = f"{value[:end]}\n{value[end:]}"
    return value


def _lines(text: str) -> list[list[re.Match[str]]]:
    """The words of each logical line."""
    lines: list[list[re.Match[str]]] = [[]]
    for token in _TOKEN.finditer(text):
        if token.lastgroup == "unclosed":
            raise Wrong(f"a quote is not closed ({token[0]})")
        if token.lastgroup == "newline":
            lines.append([])
        elif token.lastgroup == "word":
            lines[-1].append(token)
    return [line for line in lines if line]


def _is_command(line: list[re.Match[str]], previous_word: str) -> bool:
    """Return whether a further line looks like a command of its own, rather than more arguments."""
    first = line[0]
    if first.string[first.start() - 1] != "\n" or first[0].startswith("-") or "=" in first[0]:
        return False  # indented, an option or an override
    if len(line) == 1 and previous_word.startswith("-") and "=" not in previous_word:
        return False  # an option's value
    return bool(_PROGRAM.fullmatch(first[0])) or (first[0].startswith("./") and len(line) > 1)


def _reject_shell_syntax(word: str) -> None:
    if match := _EXPANSION.search(_QUOTED.sub(_expandable_part, word)):
        hint = "write the value, or pass it after -- at launch; text in single quotes is passed as it is"
        raise Wrong(f"{quoted(match[0])} is not expanded, because zrun runs no shell", hint)
    if match := _TYPOGRAPHIC.search(_QUOTED.sub("_", word)):
        hint = "retype it with plain spaces, dashes and quotes, or put it in quotes to pass it as it is"
        raise Wrong(f"{quoted(word)} contains the character {unicodedata.name(match[0])}", hint)
    if _OPERATOR.search(_QUOTED.sub("_", word)) and not _SPECIAL_TOKEN.fullmatch(word):
        raise Wrong(f"{quoted(word)} is shell syntax, but zrun runs no shell", _advise_on_operator(word))


def _advise_on_operator(word: str) -> str:
    if "&&" in word or word.endswith(";"):
        advice = "put earlier commands in setup; only a leading `cd DIR && ` may stay"
    elif word.endswith("&"):
        advice = "remove it, and use `zrun launch --detach`"
    elif ">" in word or word.startswith("|") or word.endswith("|tee"):
        advice = "remove the redirection: all output is kept, and `zrun logs` prints it"
    else:
        advice = "move the command into a shell script"
    return f"{advice}. If it is an argument for the script, put it in quotes"


def _expandable_part(piece: re.Match[str]) -> str:
    """Return the part of a quoted piece in which a shell would expand variables: only the inside of double quotes.

    The dots around the result keep it from forming a variable's name with its neighbours.
    """
    inside = re.sub(r"\\.", "_", piece[0][1:-1], flags=re.DOTALL) if piece[0].startswith('"') else ""
    return f".{inside}."


def _unquote(piece: re.Match[str]) -> str:
    text = piece[0]
    if text.startswith("'"):
        return text[1:-1]
    if text.startswith('"'):
        return re.sub(r'\\(?:\n|(["\\$`]))', r"\1", text[1:-1])
    return text[1].strip("\n")
