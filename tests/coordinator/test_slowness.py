"""Time accounts from an agent's report to the status, the findings, the speed, the chart and Prometheus."""

import json
import re

import pytest
from tests.support.coordinator.world import block, world  # noqa: F401 - a fixture

from zrun.cli.commands.inspecting.status import describe_status
from zrun.coordinator.api.metrics import Metrics
from zrun.coordinator.jobs.time_chart import MAX_SPANS, TimeChart
from zrun.core.ipc.time_account import SEES_READS, SEES_WAITS, Account, LoaderInfo, Part, pack_accounts
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.notifications import list_notifications


class Training:
    """Two ranks whose steps compute for 50 ms, and wait for the slower one's data."""

    def __init__(self, cluster, sees=SEES_READS | SEES_WAITS):
        self.cluster = cluster
        self.sees = sees
        self.step = 1
        self.total_s = 0.0
        self.parts_s = [[0.0] * len(Part), [0.0] * len(Part)]
        cluster.say()

    def runs(self, seconds, data_s=(0.0, 0.0)):
        step_s = 0.05 + max(data_s)
        steps = round(1 / step_s)
        for _ in range(seconds):
            self.step += steps
            self.total_s += steps * step_s
            for parts_s, own_s in zip(self.parts_s, data_s, strict=True):
                parts_s[Part.DATA] += steps * own_s
                parts_s[Part.RANKS] += steps * (max(data_s) - own_s)
            accounts = [Account(self.sees, self.step, self.total_s, tuple(own)) for own in self.parts_s]
            report = {
                "rows": block(self.step + 1, step_s=step_s, wait_share=0.0),
                "accounts": pack_accounts(dict(enumerate(accounts))),
                "loader": LoaderInfo("secret/train.py:31", 0, persistent=False),
                "resumed_step": 0,
            }
            self.cluster.pass_time(1, report=report)
            while not self.cluster.link.outgoing_frames.empty():  # a full one closes the connection
                self.cluster.link.outgoing_frames.get_nowait()
        return self.cluster.cluster.status("toy-0001")


def test_after_a_slowdown_the_findings_the_speed_and_the_chart_agree(world):  # noqa: F811
    cluster = world()
    cluster.job.take_secrets({"KEY": "secret/"})
    training = Training(cluster)
    assert training.runs(60)["steps_per_s"] == pytest.approx(20, rel=0.05)
    status = training.runs(60, data_s=(0.2, 0.2))
    assert status["steps_per_s"] == pytest.approx(4, rel=0.05)
    slowdown, wait = sorted(status["findings"], key=lambda finding: finding["code"])
    assert (slowdown["evidence"]["step"], slowdown["evidence"]["part"]) == (1202, "data")
    assert wait["text"].endswith("train.py:31, num_workers=0)")
    assert "secret/" not in json.dumps(wait)
    assert [message.on for message in list_notifications(cluster.job.state, 1e3)] == ["slow", "slow"]
    assert (status["time"]["data"], status["time"]["rest"]) == (0.4, 0.6)
    chart = cluster.job.chart_series.to_dict()["time"]
    assert (chart["data"][0], chart["data"][-1] / (chart["data"][-1] + chart["rest"][-1])) == (0, pytest.approx(0.8))
    scraped = Metrics(cluster.cluster).text().decode()
    assert 'zrun_job_time_seconds_total{job_id="toy-0001",part="data"} 4' in scraped
    assert 'zrun_job_findings{code="slowdown",job_id="toy-0001"} 1.0' in scraped


def test_one_ranks_slow_loader_makes_a_straggler_until_it_recovers(world):  # noqa: F811
    training = Training(world())
    status = training.runs(40, data_s=(0.0, 0.2))
    (finding,) = status["findings"]
    assert finding["text"].startswith("rank 1 spends 200 ms more per step waiting for data than its peers")
    assert finding["evidence"]["factor"] == 5
    assert [(rank["time"]["data"], rank["time"]["ranks"]) for rank in status["nodes"][0]["ranks"]] == [
        (0, 0.8),
        (0.8, 0),
    ]
    shown = "\n".join(describe_status(decode_status(status)))
    assert re.search(r"^  0 .* 0%/80% .*\n  1 .* 80%/0% ", shown, re.MULTILINE)
    assert shown.count("slow: rank 1") == 1
    assert [finding["current"] for finding in training.runs(70)["findings"]] == [False]


def test_a_wait_that_is_not_measured_is_not_reported_as_zero(world):  # noqa: F811
    cluster = world()
    status = Training(cluster, sees=SEES_WAITS).runs(5)
    assert (status["time"]["data"], status["time"]["ranks"]) == (None, 0)
    assert cluster.job.chart_series.to_dict()["time"]["unseen"] == ["data"]
    assert 'part="data"' not in Metrics(cluster.cluster).text().decode()


@pytest.mark.parametrize("seconds_per_attempt", [10, 100_000])
def test_the_chart_is_bounded_and_survives_the_coordinator(seconds_per_attempt):
    chart = TimeChart()
    for second in range(5000):
        chart.add(second + 1.0, second // seconds_per_attempt, Account(SEES_READS, 1, 1.0, (0.25, *[0.0] * 6)))
    stored = json.loads(json.dumps(chart.to_dict()))
    assert len(stored["data"]) <= MAX_SPANS
    assert sum(stored["data"]) == (stored["to_s"][-1] - stored["from_s"][0]) / 4
    assert TimeChart.from_dict(stored).to_dict() == stored
