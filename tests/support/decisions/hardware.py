"""Device errors for the job machine."""

from tests.decisions.playbook import After, ended, heard, raised, running, spec_of, verified

from zrun.spec.job import Placement

BATCH = "e0-s000061-0"
ECC = "CUDA error: uncorrectable ECC error encountered"
XID = "GPU 3: Xid 79 (fallen off the bus)"


def with_spares(spares="c", **spec):
    play = running(spec_of(2, placement=Placement(spares=len(spares)), **spec), nodes="ab")
    return play.given(*map(heard, spares), verified(1, 60))


def error(node, message="bad sample", rank=2, **more):
    return raised(rank, "RuntimeError", node, message=message, **{"batch": BATCH, **more})


def all_report(play, doing):
    job = play.job
    nodes = [job.nodes[name] for name in job.latest_attempt.nodes if not job.nodes[name].silent]
    return play.given(*[heard(n.name, doing, job.attempt, hardware_problem=n.hardware_problem) for n in nodes])


def fail(play, *failures):
    all_report(play, "running").given(*[ended(one.node, play.job.attempt, one) for one in failures], After(2))
    return all_report(play, "idle").given(After(10))
