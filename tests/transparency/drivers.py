"""What a user or a scheduler does while a line runs. Each driver gets a side and the line, and returns at its end."""

import os
import re
import shutil
import signal
import subprocess
from itertools import dropwhile

from tests.e2e.chaos import small_disk
from tests.support.e2e.standbys import wait_for_standbys
from tests.support.state import sleeping_engine
from tests.transparency.checks import without_own_lines

INTERRUPTED_BAR = re.compile(
    rb"""
    \r (?P<label>[^\r\n]*?) [ ]* \d+%\| [^\r\n]* \r\n  # a state of a progress bar, and a line break
    (?= (\x1b\[[\d;]+m)* zrun:[ ] )                    # before a line of zrun,
    (?= .* \r (?P=label) [ ]* \d+%\| )                 # after which the same bar goes on
    """,
    re.VERBOSE | re.DOTALL,
)
"""zrun's lines begin on a line of their own, which leaves a bar's current state on the screen."""


def to_the_end(side, line):
    side.start(line)
    side.finish()


def twice(side, line):
    to_the_end(side, line)
    assert side.process.returncode == 0, side.stream("stderr")
    to_the_end(side, line)


def with_tool(side, line):
    """Install tuner.py as pip would."""
    side.install_program("tuner", f"sys.path[0] = '{side.folder}'\nfrom tuner import main")
    to_the_end(side, line)


def with_engine(side, line):
    """Install the inference engine as pip would."""
    (folder := side.root / "site-packages").mkdir()
    shutil.copy(sleeping_engine.__file__, folder / "serving.py")
    to_the_end(side, line)


def with_small_disk(side, line):
    """Run the line with a disk of 24 MiB at ../disk."""
    with small_disk(side.root / "disk") as is_mounted:
        assert is_mounted
        to_the_end(side, line)


def _start_held(side, line, name):
    (side.root / f"hold-{name}").touch()
    side.start(line)
    side.wait_for(f"../waiting-{name}")


def ctrl_c_in(name):
    def drive(side, line):
        (side.root / f"hold-{name}").touch()
        side.start_on_terminal(line)
        side.wait_for(f"../waiting-{name}")
        # The member's line reaches the terminal through zrun, and the echo of an earlier Ctrl-C would overtake it.
        side.type(b"\x03", after=f"training {name}\r\n".encode())
        side.read_screen()
        side.finish()

    return drive


def hangup_in(name):
    """Send SIGHUP to the process group, as a login shell does when its terminal closes."""

    def drive(side, line):
        _start_held(side, line, name)
        os.killpg(side.process.pid, signal.SIGHUP)
        (side.root / f"hold-{name}").unlink()
        side.finish()

    return drive


def preempted_in(name):
    """Preempt zrun's side in that member, and give the same command again. The bare side is undisturbed."""

    def drive(side, line):
        if side.has_zrun:
            _start_held(side, line, name)
            os.killpg(side.process.pid, signal.SIGTERM)
            is_zrun = line.startswith("[zrun]")
            assert side.finish() == (105 if is_zrun else -signal.SIGTERM), side.stream("stderr").decode()
            assert not (side.folder / f"model-{name}.pt").exists()
            (side.root / f"hold-{name}").unlink()
        to_the_end(side, line)

    return drive


def signalled(number):
    """Send a signal to the command once both ranks of interrupted.py run."""

    def drive(side, line):
        side.start(line)
        side.wait_for("ready-*", 2)
        side.process.send_signal(number)
        side.finish()

    return drive


def interrupted_in_training(side, line):
    side.start(line)
    side.wait_for("../training")
    side.process.send_signal(signal.SIGINT)
    side.finish()


def crashed_with_standbys(side, line):
    """Have the script crash on zrun's side, once its standbys are ready. Each attempt may read a line of stdin."""
    if side.has_zrun:
        (side.root / "will-crash").touch()
    with side.start(line, stdin=subprocess.PIPE).stdin as stdin:
        stdin.write(b"first\nagain\n")
    if side.has_zrun:
        wait_for_standbys(side.job, [0, 1])
        (side.root / "crash").touch()
    side.finish()


def on_terminal(side, line):
    side.start_on_terminal(line)
    side.read_screen()
    side.finish()


def on_terminal_with_progress_bars(side, line):
    """Keep what the terminal shows in the end, from the first loss on and without the times."""
    on_terminal(side, line)
    screen = without_own_lines(INTERRUPTED_BAR.sub(b"", side.screen))
    lines = [line.rstrip("\r").rpartition("\r")[2] for line in screen.decode().split("\n")]
    lines = [re.sub(r"█+\| (\d+/\d+) \[.*|'train_runtime.*second': \S+", r"\1", line).strip() for line in lines]
    side.screen = "\n".join(dropwhile(lambda line: "'loss'" not in line, lines)).encode()  # after any download


def in_dialogue(side, line):
    """Answer interactive.py, and end it with Ctrl-C."""
    side.start_on_terminal(line)
    side.type(b"Ada\n", after=b"name? ")
    side.resize(90)
    side.type(b"hidden\n", after=b"password? ")
    side.type(b"\x03", after=b"training\r\n")
    side.read_screen()
    side.finish()
