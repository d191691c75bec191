"""Archives of jobs that have gone through several faults and then failed, each with its whole run directory.

Every script has a bug while the file `.broken` exists. An archive lacks that file, so its job can be resumed. It also
has the weights of an undisturbed run.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.golden import runs

from zrun.core.run_dir import RunFolder


@dataclass(frozen=True)
class FailingJob:
    run: str
    fields: str = ""
    has_session: bool = False


JOBS = {
    "session": FailingJob(
        "session.py", "checkpoint: {every: 4 steps, memory_every: off}\ndata: {max_quarantined: 0}\n", has_session=True
    ),
    "own-saves": FailingJob("own_saves.py"),
    "captured": FailingJob(
        "captured.py --token '(secret:GOLDEN_TOKEN)'",
        "checkpoint: {capture_loop: true, every: 35 steps, memory_every: off}\nsecrets: [GOLDEN_TOKEN]\n",
    ),
    "no-optimizer": FailingJob("no_optimizer.py"),
    "bad-load": FailingJob("bad_load.py", "checkpoint: {memory_every: off}\ndata: {max_quarantined: 0}\n"),
    "other-loop": FailingJob("other_loop.py", "checkpoint: {memory_every: 4 steps}\ndata: {max_quarantined: 0}\n"),
    "stream": FailingJob(
        "stream.py",
        "checkpoint: {every: 20 steps, memory_every: 10 steps}\ndata: {quarantine_after: 1, max_quarantined: 10}\n",
    ),
}
SECRET = "the-secret-of-the-recording"
_SCRIPTS = Path(__file__).with_name("scripts") / "failures"
_OF_THE_MACHINE = (
    "token",
    "supervisor.*",
    "node-*.lock",
    "journal.db.lock",
    "coordinator.*",
    "**/*.log",
    "compile-cache",
    "**/imports*",
)


def record(name, archive):
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary)
        folder = _lay_out(JOBS[name], root / "failed")
        (folder / ".broken").touch()
        assert _launch(folder) == 100
        (folder / ".broken").unlink()
        shutil.copy(_run_undisturbed(JOBS[name], root / "reference"), folder / "expected.json")
        drop_what_is_of_the_machine(run_of(folder))
        runs.pack(folder, archive)


def run_of(folder):
    (root,) = folder.glob("runs/golden-??????")  # a launch has a longer name
    return RunFolder(root)


def drop_what_is_of_the_machine(run):
    for pattern in _OF_THE_MACHINE:
        for path in list(run.root.glob(pattern)):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()


def _lay_out(job, folder):
    folder.mkdir()
    shutil.copy(_SCRIPTS / job.run.split()[0], folder)
    common = "name: golden\nnproc_per_node: 1\nstandby: {enabled: false}\nrestart: {backoff: {crash: 0s..1s}}\n"
    (folder / "job.yaml").write_text(f"{common}run: {job.run}\n{job.fields}")
    return folder


def _launch(folder):
    return runs.launch(folder, {"GOLDEN_TOKEN": SECRET})


def _run_undisturbed(job, folder):
    """Return the file of its weights. Only a script with Session gets them with zrun."""
    _lay_out(job, folder)
    if job.has_session:
        assert _launch(folder) == 0
    else:
        words = job.run.replace("'(secret:GOLDEN_TOKEN)'", SECRET).split()
        subprocess.check_call([sys.executable, *words], cwd=folder, env=os.environ | {"GOLDEN_TOKEN": SECRET})
    return folder / "weights.json"
