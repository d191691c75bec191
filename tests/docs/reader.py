"""Follows a guide as a reader does: types its commands, and waits for the output that it shows.

- A `console` block has commands after a prompt, each followed by lines of its output.
- A command that trains, or follows a file, keeps its terminal. A `text` block shows more of the first such terminal.
- A prompt such as `node1$` names a machine, and a comment such as `<!-- node1 fails -->` names an event for the test.
- An `sh` block is not run.

Words must be printed as they are shown. A word with a digit may differ, unless it numbers a rank or an attempt.
`…` stands for any text. A kill may happen to interrupt a snapshot, and its cause then begins with "in a save,".
"""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from tests.e2e.conftest import until

ROOT = Path(__file__).resolve().parents[2]
GUIDES = ROOT / "docs/guides"
SHOWN_FOLDER = "/home/me/zrun"
SHOWN_HOST = "vm"
WITHIN_S = 240

PART = re.compile(r"^```(?:console|text)\n(?P<block>.*?)^```|^<!-- (?P<event>.*?) -->", re.MULTILINE | re.DOTALL)
PROMPT = re.compile(r"(?P<machine>\w*)\$ (?P<command>.*)")
KEEPS_TERMINAL = re.compile(r"zrun (--(?!steps)\S+ (\S+=\S+ )?)*(torchrun|bash|launch|resume) |tail -F ")
PID = re.compile(r"(?<=kill -(?:KILL|STOP) )\d+")


@dataclass
class Step:
    """A command or an event. With neither, `shown` is more output of the command that keeps the first terminal."""

    command: str = ""
    machine: str = ""
    event: str = ""
    shown: list[str] = field(default_factory=list)


def read_steps(page):
    steps = []
    for part in PART.finditer(page.read_text()):
        if part["event"]:
            steps.append(Step(event=part["event"]))
            continue
        if not PROMPT.match(part["block"]):
            steps.append(Step())
        for line in part["block"].splitlines():
            if prompt := PROMPT.match(line):
                steps.append(Step(**prompt.groupdict()))
            elif line.strip() not in {"", "…"}:
                steps[-1].shown.append(line)
    return steps


def line_pattern(line):
    words = line.split()
    patterns = []
    for before, word in zip(["", *words], words, strict=False):
        is_counted = before in {"rank", "attempt"} and word[0].isdigit()
        if "…" in word or (re.search(r"\d", word) and not is_counted):
            if patterns[-1:] != [".*?"]:  # several in a row would take exponential time
                patterns.append(".*?")
        elif before.isdigit() and word.endswith("s"):  # the figure may be 1
            patterns.append(f"{re.escape(word)}?")
        else:
            patterns.append(re.escape(word))
        if word in {"RECOVERING:", "crash:"} and "killed" in words:
            patterns.append("(?:in a save,)?")
    return re.compile(r"[ \t]*".join(patterns))


def find_lines(shown, output, start=0):
    """Return the position after the shown lines, which must come in order, and those from the first missing one on."""
    for number, line in enumerate(shown):
        found = line_pattern(line).search(output, start)
        if not found:
            return start, shown[number:]
        start = found.end()
    return start, []


@dataclass
class Terminal:
    command: str
    process: subprocess.Popen
    log: Path
    folder: Path
    position: int = 0
    """The end of the output that the reader has seen."""

    def output(self):
        text = self.log.read_text().replace(str(self.folder), SHOWN_FOLDER)
        return re.sub(rf"\b{re.escape(socket.gethostname())}\b", SHOWN_HOST, text)

    def wait(self):
        until(f"the end of `{self.command}`", lambda: self.process.poll() is not None, WITHIN_S)

    def expect(self, shown):
        def is_decided():
            return self.process.poll() is not None or not find_lines(shown, self.output(), self.position)[1]

        until(f"{shown} from `{self.command}`", is_decided, WITHIN_S)
        self.position, missing = find_lines(shown, self.output(), self.position)
        assert not missing, f"`{self.command}` did not print {missing[0]!r}"


class Reader:
    """Works in `folder`, which stands for the root of a clone. `machines` gives the words that run a command on each."""

    def __init__(self, folder, env=os.environ, machines=None, events=None):
        self.folder = folder
        self.env = {**env, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}"}
        self.machines = machines or {"": []}
        self.events = events or {}
        self.terminals = []
        self.kept = {}
        # A job file's run goes beside it.
        shutil.copytree(ROOT / "examples", folder / "examples", ignore=shutil.ignore_patterns("runs", "outputs"))
        (folder / "terminals").mkdir()

    def follow(self, name):
        try:
            for step in read_steps(GUIDES / name):
                self.take(step)
            for terminal in self.kept.values():
                if terminal.command.startswith("zrun"):
                    terminal.wait()
        finally:
            self.leave()

    def take(self, step):
        if step.event:
            self.events[step.event]()
        elif not step.command:
            next(iter(self.kept.values())).expect(step.shown)
        elif KEEPS_TERMINAL.match(step.command):
            if earlier := self.kept.get(step.machine):
                earlier.wait()
            self.kept[step.machine] = self.type(step.command, step.machine)
            self.kept[step.machine].expect(step.shown)
        else:
            terminal = self.type(PID.sub(self.actual_pid, step.command), step.machine)
            terminal.wait()
            terminal.expect(step.shown)
            assert terminal.process.returncode == 0, step.command

    def actual_pid(self, _):
        """The guides signal only rank 1, whose pid `zrun status` shows."""
        status = self.type("zrun status", "")
        status.wait()
        return re.search(r"^ +1 +\S+ +\w+ +(\d+) ", status.output(), re.MULTILINE)[1]

    def type(self, command, machine):
        log = self.folder / "terminals" / f"{len(self.terminals):02}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                [*self.machines[machine], "bash", "-c", command],
                cwd=self.folder,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self.terminals.append(Terminal(command, process, log, self.folder))
        return self.terminals[-1]

    def leave(self):
        """End what still runs, and print every terminal for the report of a failure."""
        for terminal in self.terminals:
            if terminal.process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(terminal.process.pid, signal.SIGINT)
        for terminal in self.terminals:
            with suppress(subprocess.TimeoutExpired):
                terminal.process.wait(WITHIN_S)
            print(f"$ {terminal.command}\n{terminal.output()}")
