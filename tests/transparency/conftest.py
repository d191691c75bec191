"""Runs one command line under plain torchrun and under zrun, each in a folder of its own, and collects all it leaves."""

import fcntl
import os
import re
import select
import shutil
import struct
import subprocess
import sys
import termios
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from tests.e2e.conftest import PATIENCE, ZRUN, Job, until

SCRIPTS = Path(__file__).with_name("scripts")
LAUNCHERS = {"torchrun": [str(Path(sys.executable).with_name("torchrun"))], "zrun": ZRUN}
LIMIT_S = 150 * PATIENCE
_OWN_LINES = re.compile(rb"(\x1b\[\d+m)?zrun: [^\n]*\n")
_VERDICT = re.compile(rb"(\x1b\[\d+m)?\S+-[0-9a-f]{6} (SUCCEEDED|STOPPED|FAILED)\b.*", re.DOTALL)


def without_zrun(output: bytes) -> bytes:
    return _OWN_LINES.sub(b"", _VERDICT.sub(b"", output))


def _take_terminal():
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)


@dataclass
class Launcher:
    name: str
    job: Job
    """Its folder is the working directory; the scripts are one level up."""
    screen: bytes = b""
    terminal: int = -1
    process: subprocess.Popen = field(init=False)

    @property
    def folder(self):
        return self.job.folder

    def start(self, command, **streams):
        words = [*LAUNCHERS[self.name], "--standalone", "--local-addr=127.0.0.1", *command.split()]
        self.process = subprocess.Popen(words, cwd=self.folder, env=self.job.env, start_new_session=True, **streams)
        return self.process

    def run(self, command, stdin=b""):
        """Return the exit code, stdout and stderr."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        out, err = self.start(command, **pipes).communicate(stdin, LIMIT_S)
        return self.process.returncode, out, err

    def start_on_terminal(self, command):
        self.terminal, other_end = os.openpty()
        self.resize(120)
        self.start(command, stdin=other_end, stdout=other_end, stderr=other_end, preexec_fn=_take_terminal)
        os.close(other_end)

    def resize(self, columns):
        fcntl.ioctl(self.terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 40, columns, 0, 0))

    def read_screen(self, text=None):
        """Read until `text` is on the screen, or until every process has closed the terminal."""
        while text is None or text not in self.screen:
            assert select.select([self.terminal], [], [], LIMIT_S)[0], self.screen
            try:
                self.screen += os.read(self.terminal, 1 << 16)
            except OSError:
                assert text is None, self.screen
                return

    def type(self, keys, after):
        self.read_screen(after)
        os.write(self.terminal, keys)

    def close_terminal(self):
        if self.terminal >= 0:
            os.close(self.terminal)
            self.terminal = -1

    def files(self):
        """The files in the working directory, apart from zrun's runs."""
        found = {path.relative_to(self.folder): path for path in self.folder.rglob("*") if path.is_file()}
        return {str(name): path.read_bytes() for name, path in found.items() if name.parts[0] != "runs"}


@pytest.fixture
def launchers(tmp_path):
    """torchrun and zrun, with equal environments."""
    shutil.copytree(SCRIPTS, tmp_path, dirs_exist_ok=True)
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("ZRUN_", "PYTHON"))}
    variables |= {"OMP_NUM_THREADS": "1", "TERM": "xterm", "PARITY_FOLDER": str(tmp_path)}
    variables |= {"SLURM_JOB_NAME": "sweep", "SLURM_CPUS_PER_TASK": "4"}
    made = [Launcher(name, Job(tmp_path / name, dict(variables))) for name in LAUNCHERS]
    for launcher in made:
        launcher.folder.mkdir()
    yield made
    everything = Job(tmp_path, {})
    try:
        until("all processes have ended", lambda: not everything.processes(), 10)
    finally:
        everything.end()
        for launcher in made:
            launcher.close_terminal()
            if hasattr(launcher, "process"):
                launcher.process.wait()
