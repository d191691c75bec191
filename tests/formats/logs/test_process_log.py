"""The JSON logs of zrun's own processes, including on a full disk."""

import errno
import io
import json
import logging
import sys

import pytest

from zrun.coordinator.logger import create_logger
from zrun.formats.logs.process_log import BestEffortLogger, log_line
from zrun.launch.supervisor import main as supervisor_main
from zrun.launch.supervisor import ssh_agents


class Full(io.StringIO):
    def write(self, _: str) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")


def test_logging_to_a_full_disk_does_not_raise(monkeypatch: pytest.MonkeyPatch) -> None:
    """A coordinator left its agent's connection open and unserved for it, so that no job on a full disk ever ended."""
    monkeypatch.setattr(logging, "basicConfig", lambda **_: None)
    monkeypatch.setattr(sys, "stdout", Full())
    monkeypatch.setattr(sys, "stderr", Full())
    create_logger().error("the coordinator's", why="a report", exc_info=ValueError("x"))
    supervisor_main.log("the supervisor's")
    ssh_agents.log("that of ssh", "node-7")


def test_log_lines_are_written_whole(capsys: pytest.CaptureFixture[str]) -> None:
    BestEffortLogger(sys.stdout).warning('{"msg": "é"}')
    assert capsys.readouterr().out == '{"msg": "é"}\n'


def test_fields_keep_their_names_and_the_standard_ones_come_first():
    line = json.loads(log_line("agent", "info", "stopped", {"n": 3, "why": "SIGTERM", "because": 7, "job": "toy"}))
    assert list(line.items())[4:] == [("job", "toy"), ("because", 7), ("why", "SIGTERM"), ("n", 3)]
