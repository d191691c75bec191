"""Recognizing work in the stacks of stalled ranks, and measuring time spent in collectives."""

import subprocess
import sys

import pytest
from tests.support.agent.node_machine import heartbeat

from zrun.agent.monitor.stack_activity import FRESH_S, RESAMPLE_S, StackActivity, saving_ranks, works
from zrun.agent.monitor.wait_share import WaitShares
from zrun.core.ipc.time_account import SEES_WAITS, Account, Part

SAVING = """Thread 0x1 (most recent call first):
  File "/lib/python3.11/selectors.py", line 1 in select

Current thread 0x2 (most recent call first):
  File "/site/torch/serialization.py", line 850 in save
  File "/home/me/train.py", line 9 in main
"""
SPY_COMPILING = """Process 7: python train.py
Python v3.11

Thread 7 (active): "MainThread"
    compile (triton/compiler/compiler.py:200)
    main (train.py:3)
Thread 8 (idle): "saver"
    wait (threading.py:300)
"""
BESIDE = """Thread 0x1 (most recent call first):
  File "/site/torch/distributed/checkpoint/state_dict_saver.py", line 1 in write

Current thread 0x2 (most recent call first):
  File "/home/me/train.py", line 9 in main
"""
RUNNING_COMPILED = """Current thread 0x2 (most recent call first):
  File "/site/torch/_dynamo/eval_frame.py", line 1 in _fn
  File "/home/me/train.py", line 9 in main
"""


@pytest.mark.parametrize(
    ("stack", "at_work"),
    [(SAVING, True), (SPY_COMPILING, True), (BESIDE, False), (RUNNING_COMPILED, False), ("", False)],
)
def test_a_main_thread_inside_a_save_or_a_compilation_is_at_work(stack: str, at_work: bool) -> None:
    assert works(stack) is at_work


def test_it_counts_until_the_rank_moves_or_the_stack_is_old() -> None:
    seen = StackActivity()
    seen.record({1: SAVING}, {1: heartbeat(1)}, 100.0)
    assert seen.is_busy(heartbeat(1), 101.0, 0.0)
    assert not seen.is_busy(heartbeat(1, progress_count=2), 101.0, 0.0)
    assert not seen.is_busy(heartbeat(1), 100.0 + FRESH_S, 0.0)
    assert not seen.is_busy(heartbeat(0), 101.0, 0.0)


@pytest.mark.parametrize(
    "line",
    [
        'File "/site/torch/utils/_contextlib.py", line 120 in decorate_context',
        "decorate_context (torch/utils/_contextlib.py:120)",
        'File "/usr/lib/python3.11/subprocess.py", line 1264 in wait',
        "_try_wait (subprocess.py:1955)",
        'File "/site/torch/profiler/profiler.py", line 10 in export_chrome_trace',
        'File "/site/torch/autograd/profiler_util.py", line 10 in key_averages',
    ],
)
def test_evaluation_subprocesses_and_profiling_count_as_work_while_they_compute(line: str) -> None:
    seen = StackActivity()
    seen.record({1: f"Current thread 0x2 (most recent call first):\n  {line}\n"}, {1: heartbeat(1)}, 100.0)
    assert seen.is_busy(heartbeat(1), 101.0, 0.9)
    assert not seen.is_busy(heartbeat(1), 101.0, 0.0), "a program that waits itself, a rank asleep"


def test_a_suspect_that_does_not_move_is_looked_at_again() -> None:
    seen = StackActivity()
    heartbeats = {0: heartbeat(0, collectives_entered=5, collectives_finished=4), 1: heartbeat(1)}
    seen.record({0: "", 1: ""}, heartbeats, 100.0)
    assert seen.due(heartbeats, 101.0) == []
    assert seen.due(heartbeats, 100.0 + RESAMPLE_S) == [1], "one that waits in a collective does nothing else"
    assert seen.due({0: heartbeats[0], 1: heartbeat(1, progress_count=2)}, 106.0) == []


def steps(shares: WaitShares, count: int, waited_s: float, total_s: float, sees: int = SEES_WAITS) -> None:
    account = Account(sees, count, total_s, tuple(waited_s * (part is Part.RANKS) for part in Part))
    shares.record(
        {
            1: heartbeat(
                1, completed_step=count, collectives_entered=count, collectives_finished=count, time_account=account
            )
        }
    )


def test_the_share_of_waiting_is_taken_over_ten_steps_and_a_second() -> None:
    shares = WaitShares()
    steps(shares, 1, 0.0, 10.0)
    steps(shares, 9, 0.3, 10.8)
    assert shares.fraction(1) is None
    steps(shares, 21, 0.8, 12.0)
    assert shares.fraction(1) == pytest.approx(0.4)
    steps(shares, 31, 0.8, 13.0)
    assert shares.fraction(1) == pytest.approx(0.0)


def test_a_rank_whose_waits_are_not_seen_has_no_share() -> None:
    shares = WaitShares()
    steps(shares, 1, 0.0, 10.0, sees=0)
    steps(shares, 21, 0.0, 12.0, sees=0)
    assert shares.fraction(1) is None


@pytest.mark.parametrize(("all_threads", "saving"), [(False, {0}), (True, set())])
def test_an_unseen_thread_that_delays_the_exit_may_be_saving(all_threads, saving):
    script = f"""
import faulthandler, signal, sys, threading
faulthandler.register(signal.SIGUSR1, all_threads={all_threads})
threading._register_atexit(signal.raise_signal, signal.SIGUSR1)
signal.raise_signal(signal.SIGUSR1)
sys.stderr.write("the end\\n")
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    before, at_exit = done.stderr.split("the end\n")
    assert saving_ranks({0: at_exit, 1: before}) == saving
