"""Simulates large jobs under faults through zrun's real schedules, and compares their goodput with torchrun's.

    python -m benchmarks.fault_trace [--weeks 10] [--copy-ms-per-gb 47.5]
    python -m benchmarks.fault_trace fault_trace.json [--nodes 400 2048] [--spares 0.09] [--unknown lost|hang]
                                                      [--days N] [--set restart=30 ...]

The first form runs the three jobs of week.py. The second replays a production fault trace through the real job
machine. Both take their snapshots, mirrors and checkpoints from schedules.py.

The trace is fault_trace.json of github.com/stepfun-ai/InfiniteHBD-Trace (Shou et al., SIGCOMM 2025, Apache-2.0):
348 days of 400 GPU servers, with its authors' labels. A larger cluster consists of time-shifted copies of those
servers, and runs for proportionally fewer days, so that it meets about as many faults.

The job machine makes every decision, and its timers run in virtual time. Agents and ranks are a model, with the
durations in DURATIONS. The trace has causes, not symptoms, so those are assumed too: a GPU fault raises an error and
shows in NVML, a network fault hangs the job without a culprit, and any other fault takes the node down. Every fault
on a node of the job interrupts it, and a repaired node returns with a new agent.
"""

import argparse
import json
import math
import sys
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path

from benchmarks import week
from benchmarks.schedules import Attempt, Copies, Workload

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ids import JobId
from zrun.decisions import events as e
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.job.membership.exclusion import can_replace
from zrun.decisions.job.membership.node_faults import SPARE_CHECK_S, incident_under_check, spares_to_check
from zrun.decisions.scheduling import node_check, running_check
from zrun.decisions.transitions import TRAINING, Stage
from zrun.spec.job import JobSpec, Placement, spec_to_dict
from zrun.wire.node_check import CheckOutcome
from zrun.wire.report import Doing

DAY_S = 86400.0
TRACE_SERVERS = 400
NODE_BYTES = 8 * 2.6e9
JOB_DAYS = 14
"""The cluster runs jobs of this length back to back."""
DURATIONS = {
    "report": (0.1, "measured on CPUs", "an exception reaches the coordinator"),
    "teardown": (2.0, "measured on CPUs", "all ranks end"),
    "step": (5.0, "assumed", "one training step"),
    "suspect": (15.0, "assumed", "a hang is suspected"),
    "restart": (60.0, "assumed", "CUDA context, NCCL setup and restoring the state"),
    "imports": (20.0, "assumed", "starting Python, where no standby is ready"),
    "all_reduce": (5.0, "assumed", "a healthy pair sets up NCCL and passes the node check"),
    "copy": (0.13, "assumed", "training blocks for a snapshot or an asynchronous checkpoint (2.6 GB at 20 GB/s)"),
    "write": (60.0, "assumed", "a checkpoint is written in the background"),
    "checkpoint_every": (600.0, "assumed", "between torchrun's checkpoints"),
    "requeue": (120.0, "assumed", "the scheduler finds the bad node, without fail, and starts torchrun again"),
    "timeout": (600.0, "torch's default", "NCCL's collective timeout, which ends a hang under torchrun"),
}


def load_outages(path, unknown):
    """Return each server's outages as [start, end, symptom], with overlapping ones merged, and the trace's length."""
    events = sorted(json.loads(path.read_text()), key=lambda event: event["event_time"])
    length_s = events[-1]["event_time"] * DAY_S
    symptoms = {"GPU": "error", "NIC": "hang", "Parameter Plane Cable": "hang", "Unknown Error": unknown}
    outages, depth = defaultdict(list), Counter()
    for event in events:
        server, at, starts = event["node_id"], event["event_time"] * DAY_S, event["event_type"] == "fault_start"
        if starts and not depth[server]:
            outages[server].append([at, length_s, symptoms.get(event["fault_type"]["Class"], "lost")])
        elif not starts and depth[server] == 1:
            outages[server][-1][1] = at
        depth[server] = max(0, depth[server] + (1 if starts else -1))
    # The trace omits servers without faults. Spread the others evenly among them, in the order of their random ids.
    return {i * TRACE_SERVERS // len(outages): outages[one] for i, one in enumerate(sorted(outages))}, length_s


class Fleet:
    """The true state of all nodes. `broken` maps nodes to symptoms."""

    def __init__(self, outages, length_s, size):
        self.names = [f"n{index:05}" for index in range(size)]
        self.broken, self.repairs, self.broken_s, self._now = {}, Counter(), 0.0, 0.0
        changes = []
        for index, name in enumerate(self.names):
            shift = index // TRACE_SERVERS * length_s / math.ceil(size / TRACE_SERVERS)
            for offset in (-shift, length_s - shift):
                for start, end, symptom in outages.get(index % TRACE_SERVERS, ()):
                    changes += [(start + offset, name, symptom), (max(end, start + 1) + offset, name, "")]
        self._changes = deque(sorted(changes))

    @property
    def next_change(self):
        return self._changes[0][0] if self._changes else math.inf

    def advance(self, now):
        """Return the nodes that broke or were repaired since the last call."""
        self.broken_s += len(self.broken) * (now - self._now)
        self._now, changed = now, []
        while self.next_change <= now:
            _, name, symptom = self._changes.popleft()
            changed.append(name)
            if symptom:
                self.broken[name] = symptom
            else:
                self.broken.pop(name, None)
                self.repairs[name] += 1
        return changed


@dataclass
class Result:
    useful_s: float = 0.0
    jobs: int = 0
    failed: list = field(default_factory=list)
    incidents: Counter = field(default_factory=Counter)
    lost_s: Counter = field(default_factory=Counter)


class ZrunJob:
    """Plays the agents of one job. Reports that cannot change a decision are left out."""

    def __init__(self, fleet, nodes, seconds, now):
        self.fleet, self.seconds, self.now = fleet, seconds, now
        self.machine, self.numbers = JobMachine(JobId("trace-000000")), count(1)
        self.job = self.machine.job
        self.workload = Workload(nodes, NODE_BYTES, seconds["step"], seconds["copy"], seconds["write"])
        self.copies = Copies()
        self.step = 0
        self.spares_checked_at = self.charged_until = now
        self.lost_s = Counter()
        spares = Placement(spares=len(fleet.names) - nodes)
        self.spec = JobSpec("trace", ["train.py"], nodes_min=nodes, nodes_max=nodes, nproc_per_node=8, placement=spares)

    def run(self, until):
        self.send(e.Submitted(self.job.job, spec_to_dict(self.spec), "/run"))
        self.fleet.advance(self.now)
        self.report_idle(self.fleet.names)
        while self.now < until and not self.job.has_ended:
            if self.job.stage in TRAINING:
                self.run_attempt(until)
            elif incident := incident_under_check(self.job):
                self.check_nodes(incident)
                self.charge("node check")
            else:
                self.wait_until(min(self.fleet.next_change, self.machine.deadline(), until))
                self.report_idle(self.fleet.advance(self.now))
                self.charge("backoff, or too few nodes")

    def charge(self, cause, until=math.inf):
        """Attribute the time since the last charge to `cause`."""
        until = min(until, self.now)
        self.lost_s[cause] += until - self.charged_until
        self.charged_until = until

    def send(self, event):
        self.machine.handle(event, next(self.numbers), self.now)

    def wait_until(self, at):
        while self.machine.deadline() <= at:
            self.now = max(self.now, self.machine.deadline())
            self.send(e.TimerFired())
        self.now = max(self.now, at)

    def report_idle(self, names):
        attempt = self.job.attempt - (self.job.stage in TRAINING)
        for name in names:
            symptom, boot = self.fleet.broken.get(name), f"boot-{self.fleet.repairs[name]}"
            if symptom != "lost":
                problem = "GPU 0: Xid 48" if symptom == "error" else ""
                self.send(e.NodeHeard(name, boot, Doing.IDLE, attempt, attempt, hardware_problem=problem))
            elif name in self.job.nodes:
                self.send(e.NodeSilent(name, self.job.nodes[name].boot))

    def run_attempt(self, until):
        attempt, seconds = self.job.latest_attempt, self.seconds
        self.spares_checked_at = max(self.spares_checked_at, self.now + node_check.ROUNDS * self.round_s)
        ready = self.now + seconds["restart"] + (0 if attempt.warm else seconds["imports"])
        while (
            not (hit := {n: s for n, s in self.fleet.broken.items() if attempt.assignment_of(n)}) and self.now < until
        ):
            starts = ready if attempt.started_at is None else math.inf
            self.wait_until(min(self.fleet.next_change, until, starts, self.spares_checked_at))
            if attempt.started_at is None and self.now >= ready:
                self.send(e.AttemptStarted(attempt.number, self.step + 1, self.step))
            self.report_idle([name for name in self.fleet.advance(self.now) if not attempt.assignment_of(name)])
            if self.now >= self.spares_checked_at:
                self.check_spares()
        trained_s = max(0.0, self.now - ready)
        self.charge("imports without standbys", ready - seconds["restart"])
        self.charge("restart", ready)
        self.charged_until = self.now

        resumed_step = self.step
        training = Attempt(self.workload, self.copies)
        training.train(trained_s)
        self.step = training.step
        self.lost_s.update({f"pauses for {cause}": paused_s for cause, paused_s in training.paused_s.items()})
        if not hit:
            return

        if trained_s:
            self.send(e.ProgressVerified(attempt.number, self.step))
        self.fail_attempt(hit, ready, trained_s)
        ranks = {
            assignment.node_rank for name in (*hit, *self.fleet.broken) if (assignment := attempt.assignment_of(name))
        }
        mirror_lost = any((rank + 1) % len(attempt.assignments) in ranks for rank in ranks)
        self.copies = Copies(self.copies.on_disk) if mirror_lost else self.copies.without_node()
        self.step = self.copies.after_crash()
        kept_s = (self.step - resumed_step) * seconds["step"]
        self.lost_s["repeated steps"] += trained_s - training.paused_s.total() - kept_s

    def fail_attempt(self, hit, ready, trained_s):
        attempt, seconds, step = self.job.latest_attempt, self.seconds, self.step + 1
        lease_over = self.now + self.spec.restart.lease_s
        if raising := [name for name, symptom in hit.items() if symptom == "error"]:
            self.wait_until(self.now + seconds["report"])
            for name in raising:
                rank, message = (
                    8 * attempt.assignment_of(name).node_rank,
                    "CUDA error: uncorrectable ECC error encountered",
                )
                failure = Failure(rank, name, FailureKind.RAISED, self.now, exception="RuntimeError", message=message)
                self.send(e.RankEnded(name, attempt.number, [failure.to_dict()]))
        if lost := [name for name, symptom in hit.items() if symptom == "lost"]:
            self.wait_until(lease_over)
            self.report_idle(lost)
            self.charge("lease of a lost node")
        if not raising and not lost:
            # Before the first step there is no learned timeout, so the collective timeout applies.
            self.wait_until(self.now + seconds["suspect"] if trained_s else ready + seconds["timeout"])
            self.send(
                e.Suspected(
                    attempt.number,
                    [0, 8],
                    "stalled-in-collective",
                    False,
                    "all ranks wait",
                    [],
                    step=step,
                    ambiguous=True,
                    on_device=True,
                    timed_out=not trained_s,
                    blind_s=seconds["suspect"],
                    timeout_s=seconds["timeout"],
                    snapshot_step=self.copies.after_crash(),
                )
            )
        while self.job.stage is not Stage.ENDING:
            self.wait_until(self.machine.deadline())
        if not raising and not lost:
            self.charge("suspicion, patience and stacks")
        self.wait_until(self.now + seconds["teardown"])
        self.report_idle(dict.fromkeys([*self.fleet.advance(self.now), *attempt.nodes]))
        self.charge("report and teardown")

    @property
    def round_s(self):
        return self.seconds["imports"] + self.spec.watchdog.node_check_s

    def check_spares(self):
        """Report a check that ends now, and schedule the end of the next."""
        nodes, results = spares_to_check(self.job), []
        for number in range(node_check.ROUNDS):
            for pair in node_check.second_round(nodes, results) if number else node_check.first_round(nodes):
                outcome = CheckOutcome("done" if self.fleet.broken.keys().isdisjoint(pair) else "all-reduce")
                results.append(node_check.PairResult(pair, (outcome, outcome)))
        verdict = node_check.evaluate(nodes, results)
        if verdict.faulty_nodes:
            self.send(e.SparesFailed(verdict.faulty_nodes))
        self.spares_checked_at = self.now + SPARE_CHECK_S + node_check.ROUNDS * self.round_s

    def check_nodes(self, incident):
        """Play the agents' answers to the real check, second by second."""
        nodes, broken, seconds = (
            [*self.job.latest_attempt.nodes, *self.job.spares],
            set(self.fleet.broken),
            self.seconds,
        )
        timeout_s, now, begun = self.spec.watchdog.node_check_s, self.now, {}
        check = running_check.Check(nodes, timeout_s, now, partial(can_replace, self.job))
        while (verdict := check.poll(now)) is None:
            for test in check.tests:
                reducing_at, works = begun.setdefault(test, now) + seconds["imports"], broken.isdisjoint(test.nodes)
                ends_at = reducing_at + (seconds["all_reduce"] if works else timeout_s)
                if test.result is None and now + 1 >= reducing_at:
                    test.entered_all_reduce_at = dict.fromkeys(test.nodes, reducing_at)
                    for node in test.nodes if now + 1 >= ends_at else ():
                        test.record(node, CheckOutcome("done" if works else "all-reduce"), ends_at)
            now += 1
        self.wait_until(now)
        self.report_idle(self.fleet.advance(self.now))
        self.send(
            e.NodesChecked(
                incident.number, verdict.summary, verdict.faulty_nodes, verdict.failed_links, verdict.set_aside
            )
        )


def replay_zrun(fleet, nodes, seconds, total_s):
    result, now = Result(), 0.0
    while now < total_s:
        run = ZrunJob(fleet, nodes, seconds, now)
        run.run(min(total_s, now + JOB_DAYS * DAY_S))
        now = run.now
        result.jobs += 1
        result.useful_s += run.step * seconds["step"]
        result.lost_s.update(run.lost_s)
        result.failed += [run.job.reason] if run.job.has_ended else []
        result.incidents.update(incident.fault.value for incident in run.job.incidents)
    return result


def replay_torchrun(fleet, nodes, seconds, total_s):
    """Return the useful seconds. Errors and lost nodes end the job at once, and it never starts on a broken node."""
    useful_s = now = 0.0
    while now < total_s:
        fleet.advance(now)
        members = set([name for name in fleet.names if name not in fleet.broken][:nodes])
        if len(members) < nodes:
            now = fleet.next_change
            continue
        ready = now + seconds["imports"] + seconds["restart"]
        while not (hit := {fleet.broken[name] for name in members & fleet.broken.keys()}) and now < total_s:
            now = min(fleet.next_change, total_s)
            fleet.advance(now)
        trained_s = max(0.0, now - ready)
        useful_s += trained_s - (trained_s % seconds["checkpoint_every"] if hit else 0)
        now += (seconds["timeout"] if hit == {"hang"} else 0) + seconds["teardown"] + seconds["requeue"]
    return useful_s * (1 - seconds["copy"] / seconds["checkpoint_every"])


def duration(text):
    name, _, value = text.partition("=")
    if name not in DURATIONS or not 0 < float(value) < math.inf:
        raise argparse.ArgumentTypeError(f"expected NAME=SECONDS above 0, with one of {', '.join(DURATIONS)}")
    return name, float(value)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path, nargs="?")
    parser.add_argument("--weeks", type=int, default=10, help="without a trace")
    parser.add_argument("--copy-ms-per-gb", type=float, default=1000 * week.COPY_S_PER_GB, help="without a trace")
    parser.add_argument("--nodes", type=int, nargs="+", default=[400, 2048])
    parser.add_argument("--spares", type=float, default=0.09, help="per node; at worst, 35 of 400 servers were down")
    parser.add_argument("--unknown", choices=["lost", "hang"], default="lost", help="the symptom of unlabelled faults")
    parser.add_argument("--days", type=float)
    parser.add_argument("--set", type=duration, nargs="+", default=[], metavar="NAME=SECONDS")
    options = parser.parse_args()
    if options.trace is None:
        if options.weeks < 1 or options.copy_ms_per_gb <= 0:
            parser.error("--weeks and --copy-ms-per-gb must be above 0")
        week.print_weeks(options.weeks, options.copy_ms_per_gb / 1000)
        return 0

    if min(options.nodes) < 3 or options.spares < 0:
        parser.error("use at least 3 nodes, and no negative number of spares")
    try:
        outages, length_s = load_outages(options.trace, options.unknown)
    except (OSError, ValueError, LookupError, TypeError) as error:
        parser.error(f"cannot read {options.trace} as a fault trace: {error!r}")
    seconds = {name: value for name, (value, _, _) in DURATIONS.items()} | dict(options.set)
    for name, (default, source, meaning) in DURATIONS.items():
        print(f"{name:17}{seconds[name]:6g} s  {source if seconds[name] == default else 'given':17}{meaning}")
    print(
        "The lease, patience, backoff, node checks and the schedules of snapshots and checkpoints are zrun's defaults."
    )
    failed = False
    for nodes in options.nodes:
        size = nodes + math.ceil(nodes * options.spares)
        total_s = min(length_s, options.days * DAY_S if options.days else length_s * TRACE_SERVERS / nodes)
        fleet = Fleet(outages, length_s, size)
        result = replay_zrun(fleet, nodes, seconds, total_s)
        baseline_s = replay_torchrun(Fleet(outages, length_s, size), nodes, seconds, total_s)
        goodput, idle = result.useful_s / total_s, max(0.0, size - nodes - fleet.broken_s / total_s)
        print(f"\n{nodes} nodes and {size - nodes} spares, {total_s / DAY_S:.0f} days")
        print(f"  goodput: zrun {goodput:.2%}, torchrun and requeue {baseline_s / total_s:.2%}")
        print(f"  idle spares: {idle:.0f} on average; zrun, counting them: {goodput * nodes / (nodes + idle):.2%}")
        for cause, lost_s in (+result.lost_s).most_common():
            print(f"    {lost_s / total_s:.3%}  {cause}")
        print(f"  incidents: {result.incidents.total()} {dict(result.incidents)}")
        print(f"  jobs FAILED: {len(result.failed)} of {result.jobs}", *result.failed, sep="\n    ", flush=True)
        failed |= bool(result.failed)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
