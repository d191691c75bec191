"""The modules that a release starts with `python -m`. Its processes and stored jobs name them also after an upgrade.

`python -m tests.golden.entry_points COMMIT` prints those of any commit.
"""

import re
import subprocess
import sys

_ROOTS = ("runner", "agent")
_MAIN_GUARD = '^if __name__ == "__main__"'
_NAME_IN_QUOTES = r'"zrun(\.[a-z0-9_]+)+"'


def of_commit(commit):
    """Return the modules that can be run, and whose name the source has as a string."""
    files = _search(commit, "--files-with-matches", _MAIN_GUARD)
    runnable = {re.sub(r"^[^/]*/|(/__main__)?\.py$", "", file).replace("/", ".") for file in files}
    named = {name.strip('"') for name in _search(commit, "-h", "--only-matching", _NAME_IN_QUOTES)}
    return sorted(runnable & named)


def _search(commit, *arguments):
    command = ["git", "grep", "--extended-regexp", *arguments, commit, "--", *_ROOTS]
    return subprocess.check_output(command, text=True).splitlines()


if __name__ == "__main__":
    print("\n".join(of_commit(sys.argv[1])))
