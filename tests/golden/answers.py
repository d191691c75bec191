"""What the commands answer with `--json` about a failed job and its job file, and their exit codes."""

import contextlib
import io
import json
import lzma
import os
import tempfile
from pathlib import Path
from unittest import mock

from tests.golden import runs

from zrun.cli.main import main
from zrun.client import registry

FILE = "answers.json.xz"
_ARCHIVE = "failed-session.tar.xz"
"""Only a job with Session gives every command something to show."""
READING = (
    "status",
    "wait",
    "incidents",
    "incidents 1",
    "events",
    "logs --attempt all",
    "metrics",
    "batches --step 5",
    "ckpt ls golden",
    "ckpt verify golden",
)
"""These show what the run directory holds, so their values must stay too."""
OTHERS = (
    "describe",
    "ls",
    "ckpt pin 8 golden",
    "ckpt unpin 8 golden",
    "ckpt prune golden --dry-run",
    "bundle",
    "check",
    "init other.yaml",
    "render --to slurm job.yaml",
    "plan --params 1B --world 8 --memory 80GB",
    "token --dir coordinator",
    "completion bash",
    "clean --older-than 0s --dry-run",
    "status missing",
    "check missing.yaml",
    "save",
    "stop",
    "rm golden --yes",
)
"""Their values depend on the machine, the time or the release, so only their keys are kept."""


def record(release):
    (release / FILE).write_bytes(lzma.compress(json.dumps(collect(release)).encode()))


def read(release):
    return json.loads(lzma.decompress((release / FILE).read_bytes()))


def collect(release):
    """Run each command of this checkout on a copy of the job that `release` has stored. The last one deletes it."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        runs.unpack(release / _ARCHIVE, folder)
        (run,) = folder.glob("runs/golden-*")
        with mock.patch.dict(os.environ, XDG_STATE_HOME=str(folder / "state")), contextlib.chdir(folder):
            registry.register(run.name, "golden", run)
            return {command: _summarize(command) for command in (*READING, *OTHERS)}


def ask(command):
    """Return the command's exit code, and the JSON values that it has printed in the job's folder."""
    output = io.TextIOWrapper(io.BytesIO(), write_through=True)
    with contextlib.redirect_stdout(output):
        status = main([*command.split(), "--json"])
    return status, list(_parse(output.buffer.getvalue().decode().replace(str(Path.cwd()), "/GOLDEN_WORKDIR")))


def _summarize(command):
    status, values = ask(command)
    answer = {"status": status, "keys": sorted(set(keys_of(values)))}
    return answer | {"values": values} if command in READING else answer


def _parse(text):
    """Yield each JSON value, because some commands print one to a line."""
    while text := text.lstrip():
        value, end = json.JSONDecoder().raw_decode(text)
        yield value
        text = text[end:]


def keys_of(value, above=""):
    if isinstance(value, list):
        for item in value:
            yield from keys_of(item, f"{above}[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            yield f"{above}.{key}"
            yield from keys_of(item, f"{above}.{key}")
