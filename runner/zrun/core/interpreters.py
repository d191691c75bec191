"""Which Python runs zrun's own processes, and which one runs the ranks of a job that names none.

Usually zrun is installed in the training environment, and one Python does both. pipx and `uv tool` install it apart, in
an environment that is never meant to train. The ranks then get the Python that the user's shell would run.
"""

import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

ENTRY: Final = Path(__file__).absolute().parents[1] / "entry"
"""The folder of the start-up files. Its `__init__.py` lists them."""
COPY_SITE: Final = ENTRY / "copy_site"
"""The PYTHONPATH entry of a job that runs in a copy of its project."""
RANK_PATH: Final = ENTRY / "rank-path"
"""With this folder on its path, any interpreter can import zrun."""
_RECEIPTS: Final = ("pipx_metadata.json", "uv-receipt.toml")
"""What pipx and `uv tool` write at the top of an environment that they manage."""
_WRAPPER_TIMEOUT_S: Final = 10.0


def is_installed_apart(python: str = "") -> bool:
    """Whether pipx or `uv tool` manages the environment of `python`, which is by default this process's."""
    prefix = Path(python or sys.executable).parent.parent
    return any(os.path.isfile(prefix / name) for name in _RECEIPTS)  # noqa: PTH113 - never raises


def own_command(module: str, python: str = "") -> list[str]:
    """Return the command that runs one of zrun's own processes.

    -P keeps files in the current directory from shadowing its modules. If zrun is installed apart, -E does the same for
    PYTHONPATH, whose packages may be built for another Python. The variable still reaches the ranks.
    """
    python = python or sys.executable
    return [python, *(["-E"] if is_installed_apart(python) else []), "-P", "-m", module]


def training_folders() -> list[str]:
    """Return the folder of this environment's programs, or none if they are not the user's."""
    return [] if is_installed_apart() else [str(Path(sys.executable).parent)]


def default_python() -> str:
    """Return the ranks' Python for a job that names none."""
    return active_python() if is_installed_apart() else sys.executable


def active_python(path: str | None = None, workdir: str = ".") -> str:
    """Return the first `python` or `python3` on `path`, which is by default PATH, or "python3" if there is none.

    Links are not followed, because a virtual environment's Python is a link to another.
    """
    for folder in os.get_exec_path(None if path is None else {"PATH": path}):
        for name in ("python", "python3"):
            if python := shutil.which(name, path=folder or "."):
                return _behind_wrapper(Path(python).absolute(), workdir)
    return "python3"


def _behind_wrapper(python: Path, workdir: str) -> str:
    """Return the interpreter that a wrapper script of pyenv or asdf runs, or else `python` itself.

    The wrapper chooses again at each start, by variables such as PYENV_VERSION, which a later shell may lack.
    """
    if python.parent.name == "shims":
        with suppress(OSError, subprocess.SubprocessError):
            command = [str(python), "-c", "import sys; print(sys.executable)"]
            process = subprocess.run(
                command,
                cwd=workdir,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=_WRAPPER_TIMEOUT_S,
                check=True,
            )
            # Take the last line, because the wrapper may have printed something first.
            return os.fsdecode(process.stdout.strip().rpartition(b"\n")[2]) or str(python)
    return str(python)
