"""Archives of preempted commands that had `zrun` in front, with the results of the bare command.

A command is recognized by digests of its directory and its environment, which no placeholder can replace. So it runs in
a mount namespace that has its folder at ROOT, with fixed variables. That needs root.
"""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.golden import runs

ROOT = Path("/srv")
WORK = "work"
COMMANDS = {
    "loop": (["--capture-loop"], ["python", "loop.py"]),
    "stages": ([], ["bash", "stages.sh"]),
    "tool": ([], ["python", "tool.py"]),
}
"""zrun's options, and the command."""
_SCRIPTS = Path(__file__).with_name("scripts")
_MOUNT = f'mount --bind "$0" {ROOT} && cd {ROOT / WORK} && exec "$@"'


def run(name, top, *, bare=False, more=None):
    """Run a command in `top`, with `more` variables, and return the completed process."""
    options, words = COMMANDS[name]
    variables = {
        "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
        "PYTHONPATH": str(ROOT / "site"),
        "XDG_STATE_HOME": str(ROOT / "state"),
        "XDG_CACHE_HOME": os.environ.get("XDG_CACHE_HOME", str(Path.home() / ".cache")),
        "OMP_NUM_THREADS": "1",
    }
    command = words if bare else ["zrun", *options, *words]
    for folder in ("site", "tmp"):
        (top / folder).mkdir(exist_ok=True)
    if not bare:  # torchrun needs a name that resolves
        (top / "site" / "sitecustomize.py").write_text("import socket\nsocket.gethostname = lambda: 'golden-node'\n")
    return subprocess.run(
        ["unshare", "--mount", "sh", "-c", _MOUNT, top, *command],
        env=variables | (more or {}),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )


def record(name, archive):
    with tempfile.TemporaryDirectory() as preempted, tempfile.TemporaryDirectory() as reference:
        folder = _lay_out(Path(preempted))
        expected = _lay_out(Path(reference))
        (folder / "preempt").touch()
        done = run(name, folder.parent)
        assert done.returncode == 105, done.stderr
        (folder / "preempt").unlink()
        done = run(name, expected.parent, bare=True)
        assert done.returncode == 0, done.stderr
        shutil.copy(expected / "weights.json", folder / "expected.json")
        shutil.rmtree(folder / "__pycache__", ignore_errors=True)
        for run_dir in folder.glob("runs/*"):
            runs.drop_logs(run_dir)
            runs.substitute_in_run(run_dir, {sys.executable: runs.PYTHON})
        with tarfile.open(archive, "w:xz") as tar:
            tar.add(folder, ".", filter=runs.without_owner)


def unpack(archive, top):
    runs.extract(archive, top / WORK)
    for run_dir in (top / WORK).glob("runs/*"):
        runs.substitute_in_run(run_dir, {runs.PYTHON: sys.executable})


def _lay_out(top):
    shutil.copytree(_SCRIPTS / "commands", top / WORK, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(_SCRIPTS / "unedited.py", top / WORK)
    return top / WORK
