"""The agent's own signal wakes a hung rank, which is no work."""

import time
from unittest.mock import Mock

from zrun.agent.decisions.actions import SignalRanks
from zrun.agent.job.runner import JobRunner
from zrun.agent.monitor.sampler import Sampler


def test_the_measurement_that_includes_a_signal_is_disturbed():
    runner = Mock()
    sampler = runner.attempt.reported_heartbeats.sampler = Sampler()
    measured_at = time.monotonic()
    JobRunner._execute(runner, SignalRanks([0], "TERM", "a restart was requested"))
    assert sampler.may_be_dumping(measured_at)
