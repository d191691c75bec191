"""A job in the simulated cluster that trains, stalls, and outlasts a freeze of its coordinator."""

from dataclasses import replace

from tests.simulation.shared import rows

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import pack_rows, unpack_rows
from zrun.decisions.events import RankEnded
from zrun.decisions.views.goodput import goodput, time_by_cause
from zrun.spec.job import Watchdog


class Run:
    """A job on one node, whose rank reports once a second."""

    def __init__(self, sim, *, is_watched=False):
        self.sim = sim
        self.node = sim.nodes["n1"]
        self.submitted_unix = sim.wall
        self.id = sim.submit("toy", watchdog=Watchdog(enabled=is_watched)).id
        self.step = 5
        self.stepped_unix = sim.wall
        self.ended_unix = None
        self.phase = Phase.STEP
        self.accounts = b""
        sim.passes(8.0)

    @property
    def job(self):
        return self.sim.cluster.jobs[self.id]

    def spent(self):
        return time_by_cause(self.job.state, self.sim.cluster.clock.now(), self.job.views.pauses)

    def goodput(self):
        return goodput(self.job.state, self.sim.cluster.clock.now(), self.job.views.pauses)

    def passes(self, seconds, *, trains=False):
        for _ in range(seconds):
            if trains and self.id in self.node.plans:
                self.step += 10
                self.stepped_unix = self.sim.wall
            self.set_row()
            self.sim.passes(1.0)
            self.ended_unix = (self.ended_unix or self.sim.wall) if self.job.state.has_ended else None
        return self

    def set_row(self):
        row = replace(unpack_rows(rows(self.step, 0))[0], progress_age_s=self.sim.wall - self.stepped_unix)
        says = {"rows": pack_rows([replace(row, phase=self.phase)]), "accounts": self.accounts}
        self.node.says[self.id] = says if self.id in self.node.plans else {}

    def freeze_coordinator(self, seconds, *, trains):
        """The node's reports wait meanwhile."""
        self.sim.now += seconds
        self.sim.wall += seconds
        if trains:
            self.step += 10 * seconds
            self.stepped_unix = self.sim.wall

    def request(self, what, exit_s=0, *, wakes=False):
        """The rank exits `exit_s` later. If it `wakes`, it takes some more steps at the end of that time."""
        self.sim.tell(self.job, what)
        self.node.obeys = False
        self.passes(exit_s).passes(2 if wakes else 0, trains=True)
        ended = Failure(0, "n1", FailureKind.ENDED_BY_US, self.sim.wall, step=self.step, phase="step")
        self.sim.cluster.emit(self.id, RankEnded("n1", self.job.state.attempt, [ended.to_dict()]))
        self.node.obeys = True
        self.node.says.clear()
        self.node.turn()
        self.sim.commit()
        return self

    def restart_coordinator(self, down_s=0.0, *, is_killed=False):
        if not is_killed:
            self.job.chart_series.save(self.sim.cluster.clock.now(), over=True)
        self.sim.file_writer.drain(600.0)
        self.sim.now += down_s
        self.sim.wall += down_s
        self.sim.coordinator_begins()
        return self
