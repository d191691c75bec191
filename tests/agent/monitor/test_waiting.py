"""Servers, prompts and polling loops are told from ranks that hang, with real processes and sockets."""

import itertools
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from tests.e2e.conftest import until

from zrun.agent.monitor.waiting import Waiting, listens, reads_stdin, sleeps_in_polling_loop
from zrun.core.host.ports import free_port
from zrun.wire.report import Wait


@pytest.fixture
def start():
    children = []

    def run(code, **options):
        """Return the pid of a process that has reached the code."""
        argv = [sys.executable, "-S", "-c", f"import sys, time\nprint(flush=True)\n{code}"]
        children.append(subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options))
        children[-1].stdout.readline()
        return children[-1].pid

    yield run
    for child in children:
        child.kill()
        child.communicate()


def test_the_listeners_of_gloo_and_of_a_store_are_not_servers(start):
    def holder(*sockets):
        return [start("time.sleep(600)", pass_fds=[one.fileno() for one in sockets])]

    with (
        socket.create_server(("127.0.0.1", 0)) as any_port,
        socket.create_server(("127.0.0.1", free_port())) as fixed,
        socket.create_connection(fixed.getsockname()) as own_client,
        socket.socket(socket.AF_UNIX) as unix,
    ):
        unix.bind("")
        unix.listen()
        inodes = [os.fstat(one.fileno()).st_ino for one in (any_port, unix)]
        assert not listens(holder(any_port, fixed, own_client, unix), bound=[])
        assert not listens(holder(own_client), bound=inodes)
        assert listens(holder(any_port), bound=inodes)
        assert listens(holder(unix), bound=inodes)
        assert listens(holder(fixed), bound=[])


def test_a_read_of_stdin_is_seen(start):
    reader, sleeper = start("sys.stdin.readline()"), start("time.sleep(600)")
    until("the read", lambda: reads_stdin(reader))
    assert not reads_stdin(sleeper)


def test_a_thread_that_keeps_waking_up_polls(start):
    waiting, pids = Waiting(), [start("while True: time.sleep(0.01)"), start("time.sleep(600)")]
    for rank, pid in enumerate(pids):
        waiting.examine(rank, pid, "here", "", bound=[])

    def reasons(place="here"):
        return [waiting.reason(rank, pid, place, time.monotonic(), disturbed=False) for rank, pid in enumerate(pids)]

    until("the wake-ups", lambda: reasons()[0])
    assert reasons() == [Wait.POLLS, None]
    assert reasons("after some progress") == [None, None]


@pytest.mark.parametrize(
    ("source", "polls"),
    [
        ("while not exists(path):\n  time.sleep(300)", True),
        ("for _ in range(99):\n  if exists(path): break\n  sleep(60)", True),
        ("while True:\n  if not files():\n    time.sleep(60)\n    continue\n  train()", True),
        ("while True:\n  if files():\n    train()\n  else:\n    time.sleep(60)", True),
        ("while True:\n  try:\n    return load()\n  except OSError:\n    time.sleep(60)", True),
        ("while step < 99:\n  if step == 20:\n    time.sleep(3600)\n  train()", False),
        ("for step in range(99):\n  train()\n  time.sleep(delay)", False),
        ("while True:\n  time.sleep(3600)", False),
        ("time.sleep(3600)", False),
        ("while not python:\n  sleep(", False),
    ],
)
def test_a_slow_polling_loop_is_recognized_in_the_source(source, polls):
    line = next(itertools.compress(itertools.count(1), ("sleep" in text for text in source.splitlines())))
    assert sleeps_in_polling_loop(source, line) is polls


def test_a_prompt_is_recognized_in_the_source_because_readline_waits_in_select(start, tmp_path: Path):
    (tmp_path / "chat.py").write_text("output = model.input(x)\nquestion = input('> ')\n")
    waiting, pid, found = Waiting(), start("time.sleep(600)"), []
    for line in (1, 2):
        waiting.examine(0, pid, line, f'  File "{tmp_path}/chat.py", line {line} in <module>\n', bound=[])
        found.append(waiting.reason(0, pid, line, 0.0, disturbed=False))
    assert found == [None, Wait.READS_STDIN]
