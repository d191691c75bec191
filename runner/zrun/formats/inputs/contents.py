"""Keeps the text of small inputs, so that they need to be parsed only once their bytes differ.

Each node has one private, append-only file. A line has a digest, and the compressed content in base64.
"""

import base64
import functools
import os
import re
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host.private_files import append_lines, read_plain
from zrun.core.ipc.rank_secrets import declared_secrets
from zrun.core.strings.credentials import hide_in_text
from zrun.core.strings.redact import LONG_LINE, looks_secret

NAME: Final = "input-contents"
_SUSPECT: Final = (
    b"token secret pass key credential auth webhook :// hf_ sk- ghp_ gho_ ghu_ ghs_ ghr_ github_pat xox eyj"
)
"""A line with a credential has one of these, in lower case. Only such lines get the slower tests."""
_LITERAL_ASSIGNMENT: Final = re.compile(r"""(?<![\w.-])([\w.-]+)["'\]]*\s*(?::[^="']*=|[:=,])\s*\w?["'(][^\s"']{4}""")
_SETTING: Final = re.compile(r"""(?<![\w.-])([\w.-]+)["']?\s*[:=]""")
_LONGEST_LINE: Final = 2000


def may_have_credential(file: str, content: bytes) -> bool:
    """A wrong True only costs time, since the file is then parsed at once."""
    stem = file.rpartition("/")[2].rpartition(".")[0]
    if looks_secret(stem) or any(value in content for value in _list_secret_values()):
        return True
    assignment = _LITERAL_ASSIGNMENT if file.endswith(".py") else _SETTING
    for line in _find_suspect_lines(content):
        if file.endswith(".py") and not re.search("""["'#]""", line):
            continue
        if len(line) > _LONGEST_LINE or any(map(looks_secret, assignment.findall(line))):
            return True
        if hide_in_text(line, {}) != line:
            return True
    return False


def _find_suspect_lines(content: bytes) -> set[str]:
    lower_case = content.lower()
    lines = set()
    for word in _SUSPECT.split():
        end = 0
        while (position := lower_case.find(word, end)) >= 0:
            end = content.find(b"\n", position) + 1 or len(content)
            lines.add(content[content.rfind(b"\n", 0, position) + 1 : end].decode(errors="replace"))
    return lines


@functools.cache
def _list_secret_values() -> list[bytes]:
    likely = [value for name, value in env.snapshot().items() if looks_secret(name) and len(value) >= LONG_LINE]
    return [os.fsencode(value) for value in (*likely, *declared_secrets().values()) if value]


def append(node_dir: Path, contents: Mapping[str, bytes]) -> None:
    """Take the contents by their digests. Raises OSError."""
    packed = {digest: base64.b64encode(zlib.compress(content, 1)) for digest, content in contents.items()}
    append_lines(node_dir / NAME, b"".join(b"%s %s\n" % (digest.encode(), text) for digest, text in packed.items()))


class KeptContents:
    """Reads each node's file once."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._by_node: dict[str, dict[str, str]] = {}

    def find(self, node: str, digest: str) -> bytes | None:
        with suppress(OSError, KeyError, ValueError, zlib.error):  # not kept, or cut off by a crash
            if node not in self._by_node:
                lines = read_plain(self._run_dir / node / NAME).splitlines()
                self._by_node[node] = dict(line.partition(" ")[::2] for line in lines)
            return zlib.decompress(base64.b64decode(self._by_node[node][digest]))
        return None
