"""Archives of preempted runs: script, job file, journal, ledger, checkpoints, and the results of an uninterrupted run.

Checkpoints are stored byte for byte. In the other files, placeholders replace the recording machine's paths.
"""

import os
import re
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import msgspec


@dataclass(frozen=True)
class Run:
    script: str
    argument: str
    nproc: int


RUNS = {
    "ddp": Run("train.py", "ddp", 2),
    "fsdp": Run("train.py", "fsdp", 2),
    "session-stream": Run("train.py", "stream", 1),
    "session-copies": Run("train.py", "copies", 1),
    "session-epochs": Run("train.py", "epochs", 1),
    "trainer": Run("train.py", "trainer", 1),
    "unedited-trainer": Run("unedited.py", "trainer", 1),
    "unedited-lightning": Run("unedited.py", "lightning", 1),
}
PYTHON = "/GOLDEN_PYTHON"
COORDINATOR = "coordinator"
"""The directory of a standing coordinator, whose jobs have no journals of their own."""
_ARCHIVED = {"checkpoints", "journal.db", "job.yaml", "spec.json", "verdict.json", "learned.json", "series.json"}
_LEDGERS = "node-*/saved-work.jsonl"
_RECORDS = (
    _LEDGERS,
    "audit/steps-of-attempt-*/*",
    "inputs.jsonl",
    "node-*/inputs.jsonl",
    "audit/optimizer-settings.json",
    "command.json",
    "job-file.json",
    "launch-*",
    "seed.json",
    "set-ups/*",
    "start-seed.json",
)
_TEXTS = ("**/*.json", "**/*.jsonl", "**/*.txt", "audit/result-*", "job.yaml")
_NETWORKS = re.compile(r'"networks": \{[^}]*\}')
_NAME_THE_NODE = "import socket\nsocket.gethostname = lambda: 'golden-node'\n"


def record(name, archive):
    run = RUNS[name]
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary)
        folder = root / "preempted"
        assert _launch(run, folder, preempt="1") == 105
        _record_reference(run, root / "reference", folder)
        for run_dir in folder.glob("runs/*"):
            drop_logs(run_dir)
        pack(folder, archive)


def pack(folder, archive):
    """Archive a job's folder, which is inside a temporary one. The paths of that one and of home do not come back."""
    replacements = {value: name for name, value in _placeholders(folder).items()}
    _substitute(folder, replacements | {str(folder.parent): "/GOLDEN_TEMP", f"{Path.home()}/": "/GOLDEN_HOME/"})
    with tarfile.open(archive, "w:xz") as tar:
        tar.add(folder, ".", filter=without_owner)


def unpack(archive, folder):
    extract(archive, folder)
    _substitute(folder, _placeholders(folder))


def extract(archive, folder):
    with tarfile.open(archive) as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.4 and later
        tar.extractall(folder)


def _record_reference(run, reference, folder):
    """Put the results of an undisturbed run into `folder`. An unedited script gets them without zrun."""
    if run.script == "unedited.py":
        reference.mkdir()
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={run.nproc}"]
        subprocess.check_call([*torchrun, folder / run.script, run.argument], cwd=reference)
        shutil.copy(reference / "history.json", folder / "expected-history.json")
    else:
        assert _launch(run, reference, preempt="") == 0
    shutil.copy(reference / "weights.json", folder / "expected.json")


def drop_logs(run_dir):
    records = {path for pattern in _RECORDS for path in run_dir.glob(pattern)}
    for path in sorted(run_dir.rglob("*"), reverse=True):  # a folder comes after its files
        if path in records or path.relative_to(run_dir).parts[0] in _ARCHIVED:
            continue
        if not path.is_dir():
            path.unlink()
        elif not any(path.iterdir()):
            path.rmdir()


def _launch(run, folder, preempt):
    folder.mkdir()
    shutil.copy(Path(__file__).with_name("scripts") / run.script, folder)
    job = f"name: golden\nnproc_per_node: {run.nproc}\nrun: {run.script} {run.argument}\nstandby: {{enabled: false}}\n"
    (folder / "job.yaml").write_text(job)
    return launch(folder, {"PREEMPT": preempt})


def launch(folder, variables):
    command = [sys.executable, "-m", "zrun.cli.main", "launch", "job.yaml"]
    return subprocess.call(command, cwd=folder, env=build_environment(folder, variables))


def build_environment(folder, variables):
    """A run records its variables, so it gets few of the recording machine's."""
    (folder.parent / "sitecustomize.py").write_text(_NAME_THE_NODE)
    return variables | {
        "HOME": str(Path.home()),
        "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
        "PYTHONPATH": os.pathsep.join(filter(None, [str(folder.parent), variables.get("PYTHONPATH")])),
        "XDG_STATE_HOME": f"{folder}-state",
    }


def without_owner(member):
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def _placeholders(folder):
    """The folders in tracebacks come back too, because zrun tells the user's frames from others by them."""
    return {
        "/GOLDEN_WORKDIR": str(folder),
        PYTHON: sys.executable,
        "/GOLDEN_PACKAGES": str(Path(msgspec.__file__).resolve().parents[1]),
        "/GOLDEN_SOURCE": str(Path(__file__).parents[2]),
    }


def _substitute(folder, replacements):
    for run in [*folder.glob("runs/*-*"), *folder.glob(COORDINATOR)]:
        substitute_in_run(run, replacements)


def substitute_in_run(run, replacements):
    def convert(value):
        if isinstance(value, dict):
            return {key: {} if key == "networks" else convert(item) for key, item in value.items()}
        if isinstance(value, list):
            return [convert(item) for item in value]
        for old, new in replacements.items() if isinstance(value, str) else ():
            value = value.replace(old, new)
        return value

    for path in {path for pattern in _TEXTS for path in run.glob(pattern)}:
        if not path.is_relative_to(run / "checkpoints"):
            path.write_text(_NETWORKS.sub('"networks": {}', convert(path.read_text())))
    if not (run / "journal.db").exists():
        return
    with closing(sqlite3.connect(run / "journal.db", isolation_level=None)) as journal:
        journal.create_function(
            "convert", 1, lambda blob: msgspec.msgpack.encode(convert(msgspec.msgpack.decode(blob)))
        )
        journal.executescript("UPDATE events SET event = convert(event); DELETE FROM snapshots; VACUUM;")
