"""A captured loop resumes only on the minor version of Python that has saved it."""

import json
import tarfile

from tests.support import older_python


def is_of_older_python(archive):
    """Whether the Python of the second test environment has saved the archive's loop."""
    with tarfile.open(archive) as tar:
        ledger = next(member for member in tar if member.name.endswith("/saved-work.jsonl"))
        entries = (json.loads(line) for line in tar.extractfile(ledger) if line.strip())
        return next(entry["plan"]["python"] for entry in entries if "plan" in entry) == older_python.VERSION
