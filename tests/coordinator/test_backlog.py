"""Reports that have waited in the coordinator's socket are charted at the times at which they were sent."""

import pytest
from msgspec import structs
from tests.simulation.shared import SimulatedCluster, rows

from zrun.coordinator.api.agents import handle_frame
from zrun.formats.metrics.points import Point, Summary
from zrun.wire.frames import encode
from zrun.wire.metrics import ChartData
from zrun.wire.report import Lines


class Sender:
    """A node that takes a step for each report, and whose clock is an hour ahead."""

    def __init__(self, sim):
        self.sim = sim
        self.node = sim.nodes["n1"]
        self.job = sim.submit("toy")
        sim.passes(8.0)
        self.node.on = False  # this class sends its reports
        self.report = sim.cluster.node_table.nodes["n1"].report
        self.step = 5
        self.node_time = sim.wall + 3600

    def send(self, after_s=1.0):
        self.step += 1
        self.node_time += after_s
        point = Point(1, self.step - 1, 0.0, {"loss": Summary.of(1.0)})
        jobs = {self.job.id: structs.replace(self.report.jobs[self.job.id], rows=rows(self.step, 0))}
        self.report = structs.replace(self.report, serial=self.report.serial + 1, at=self.node_time, jobs=jobs)
        for message in (Lines([], 0, [ChartData(self.job.id, 1, [point])]), self.report):
            handle_frame(self.sim.cluster, self.node.link, encode(message))
        self.sim.sweep.run()

    def train(self, seconds, node_s=1.0):
        for _ in range(seconds):
            self.sim.passes(1.0)
            self.send(node_s)

    def times(self):
        columns = self.job.chart_series.to_dict()["columns"]
        return dict(zip(columns["step"], columns["at_s"], strict=True))


@pytest.fixture
def sender(tmp_path):
    with SimulatedCluster(tmp_path, 1) as sim:
        sender = Sender(sim)
        sender.train(10)
        yield sender


def test_the_steps_of_a_freeze_are_spread_over_it(sender):
    sender.sim.now += 28.0
    for _ in range(28):
        sender.send()
    sender.train(5)
    times = sender.times()
    steps = range(10, sender.step + 1)
    assert [times[step] for step in steps] == pytest.approx([times[10] + step - 10 for step in steps], abs=2)


@pytest.mark.parametrize(("silent_s", "jump_s"), [(2.0, 0.0), (0.0, 600.0), (0.0, -600.0)])
def test_neither_a_late_agent_nor_its_clock_dates_a_step_back(sender, silent_s, jump_s):
    sender.sim.passes(silent_s)
    sender.node_time += silent_s + jump_s
    for _ in range(100):
        sender.train(1, node_s=0.995)
        assert sender.times()[sender.step] == pytest.approx(sender.sim.cluster.clock.now(), abs=0.01)
