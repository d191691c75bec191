"""Finds the JSON records in a run directory that name neither their release nor their format version."""

import json
from fnmatch import fnmatch

from zrun.core.lenient_json import parse_objects
from zrun.core.release import is_stamped

EXEMPT = (
    # The journal's event CoordinatorStarted names the release of their attempt.
    "events.jsonl",
    "logs/*",
    "metrics/*",
    "batches/*",
    "audit/steps-of-attempt-*",
    "*.log",
    # They describe live processes.
    "*.lock",
    "*lease.*",
    # It has only the job's variables.
    "env.json",
    # torch or the script has written them.
    "node-*/attempt-*/torchrun/*",
    "incidents/*/flight/*",
    "profiles/*",
    "preserved/*",
    "originals/*/copies/*",
)


def find_unstamped(run_dir):
    """Return their relative paths. Stamp a new kind of record with `zrun.core.release.stamp`."""
    files = {str(path.relative_to(run_dir)): path for path in run_dir.rglob("*") if path.is_file()}
    return sorted(
        name
        for name, path in files.items()
        if not any(fnmatch(name, pattern) for pattern in EXEMPT) and not all(map(_tells_its_format, _records(path)))
    )


def _records(path):
    content = path.read_bytes()
    try:
        value = json.loads(content)
    except ValueError:
        return parse_objects(content.splitlines()) if content.lstrip().startswith(b"{") else []
    return [record for record in (value if isinstance(value, list) else [value]) if isinstance(record, dict)]


def _tells_its_format(record):
    return is_stamped(record) or "format" in record or "format" in record.get("seal", {})
