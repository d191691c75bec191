"""One side of a comparison: a folder in which a command line runs either bare or with zrun."""

import fcntl
import json
import os
import re
import select
import shutil
import signal
import struct
import subprocess
import sys
import termios
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from tests.e2e.conftest import PATIENCE, Job, until

SCRIPTS = Path(__file__).with_name("scripts")
LIMIT_S = 150 * PATIENCE
_ZRUN = re.compile(r"\[(?:(torchrun)\|)?(zrun\b[^]]*)\]")


def in_place(arguments, options=""):
    """Return the line that has zrun, with its own `options`, in place of torchrun."""
    variables = "OMP_NUM_THREADS=1 SLURM_JOB_NAME=sweep SLURM_CPUS_PER_TASK=4"
    return f"{variables} [torchrun|zrun {options}] --standalone --local-addr=127.0.0.1 {arguments}"


def _take_terminal():
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)


@dataclass
class Side:
    """Gives lines to bash, and keeps what they print.

    A line marks zrun's place as `[zrun] python train.py` or `[torchrun|zrun] train.py`. The bare side leaves zrun out.
    The working directory, `folder`, begins as a copy of the scripts. One level up, in `root`, are the streams, the
    records of scripts/probe.py, and the files through which a test steers a script.
    """

    root: Path
    has_zrun: bool
    job: Job = field(init=False)
    process: subprocess.Popen | None = None
    screen: bytes = b""
    terminal: int = -1
    readers: list[subprocess.Popen] = field(default_factory=list)

    def __post_init__(self):
        shutil.copytree(SCRIPTS, self.folder, ignore=shutil.ignore_patterns("__pycache__"))
        (self.root / "facts").mkdir()
        of_the_tests = ("ZRUN_", "PYTHON", "PYTEST_", "OMP_NUM_THREADS", "MKL_NUM_THREADS")
        variables = {name: value for name, value in os.environ.items() if not name.startswith(of_the_tests)}
        variables["PATH"] = f"{self.root / 'bin'}:{Path(sys.executable).parent}:{variables['PATH']}"
        variables |= {"TERM": "xterm", "DS_ACCELERATOR": "cpu", "SIDE_ROOT": str(self.root)}
        variables["MLFLOW_DISABLE_TELEMETRY"] = "true"  # or it exports a random id, and may use the network
        self.job = Job(self.folder, variables)

        # A .venv that uses an earlier installation of torch has no torchrun. That installation's own would start the
        # ranks in another Python than zrun's, which gives them an entry in PYTHONPATH.
        if not Path(sys.executable).with_name("torchrun").exists():
            self.install_program("torchrun", "from torch.distributed.run import main")

    def install_program(self, name, import_main):
        """Put a program on the PATH as pip would. The code `import_main` defines its `main`."""
        program = self.root / "bin" / name
        program.parent.mkdir(exist_ok=True)
        program.write_text(f"#!{sys.executable}\nimport sys\n{import_main}\nsys.exit(main())\n")
        program.chmod(0o755)

    @property
    def folder(self):
        return self.root / "work"

    def start(self, line, **options):
        """Start a line. Unless `options` say otherwise, its streams are pipes."""
        line = _ZRUN.sub(r"\2" if self.has_zrun else r"\1", line)
        streams = {name: self._pipe_to(name) for name in ("stdout", "stderr") if name not in options}
        options = {"stdin": subprocess.DEVNULL, "cwd": self.folder, "env": self.job.env} | streams | options
        self.process = subprocess.Popen(["bash", "-c", line], start_new_session=True, **options)
        for stream in streams.values():
            stream.close()
        return self.process

    def _pipe_to(self, name):
        with (self.root / name).open("ab") as file:
            self.readers.append(subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=file))
        return self.readers[-1].stdin

    def finish(self):
        """Wait until the line has ended and nothing holds its streams. Return its status."""
        self.process.wait(LIMIT_S)
        if not self.has_zrun:
            self._end_fork_servers()
        for reader in self.readers:
            reader.wait(LIMIT_S)
        return self.process.returncode

    def _end_fork_servers(self):
        """Under torchrun, the fork server of a killed rank and its loader's workers keep each other alive for good."""
        for pid in self.job.processes():
            with suppress(OSError):
                if b"multiprocessing.forkserver" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    os.kill(pid, signal.SIGKILL)

    def run(self, line):
        """Return the status, stdout and stderr of this line alone."""
        out, err = self.start(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE).communicate(timeout=LIMIT_S)
        return self.process.returncode, out, err

    def stream(self, name):
        """All that the lines so far have written to stdout or stderr."""
        path = self.root / name
        return path.read_bytes() if path.exists() else b""

    def wait_for(self, pattern, count=1):
        """Wait until the running line has made so many files that match, relative to the working directory."""

        def are_there():
            has_ended = self.process.poll() is not None
            found = len([*self.folder.glob(pattern)]) >= count
            assert found or not has_ended, self.stream("stderr").decode(errors="replace")
            return found

        until(pattern, are_there, LIMIT_S)

    def start_on_terminal(self, line):
        self.terminal, other_end = os.openpty()
        self.resize(120)
        self.start(line, stdin=other_end, stdout=other_end, stderr=other_end, preexec_fn=_take_terminal)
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
        """The files that the lines have made in the working directory, apart from zrun's runs and Python's cache."""
        found = {path.relative_to(self.folder): path for path in self.folder.rglob("*") if path.is_file()}
        return {
            str(name): path.read_bytes()
            for name, path in found.items()
            if name.parts[0] not in ("runs", "__pycache__") and not (SCRIPTS / name).exists()
        }

    def verdicts(self):
        return [json.loads(path.read_text()) for path in self.folder.glob("runs/*/verdict.json")]
