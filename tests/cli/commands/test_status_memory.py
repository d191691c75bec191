"""`zrun status` says what zrun holds, and what it has given up."""

from tests.decisions.playbook import running

from zrun.cli.commands.inspecting.status import describe_status
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.nodes import LiveNode
from zrun.decisions.views.status import job_view
from zrun.wire.report import HeldMemory

GIB = 1 << 30


def lines(**held):
    nodes = {name: LiveNode(held_memory=one) for name, one in held.items()}
    return [
        line.strip()
        for line in describe_status(decode_status(dict(job_view(running().job, 0.0, nodes))))
        if "memory" in line
    ]


def test_the_fullest_node_is_shown_with_the_total_and_what_was_given_up():
    short = HeldMemory(2 * GIB, given_up={"mirrors": "only 9 MiB of host memory are free"})
    parts = "snapshots 2.0 GiB, processes ready for a restart 1.0 GiB, copies of other nodes' snapshots 2.0 GiB"
    assert lines(a=short, b=HeldMemory(2 * GIB, standbys=GIB, mirrors=2 * GIB)) == [
        f"zrun holds 5.0 GiB of host memory on b ({parts}), 7.0 GiB on all nodes",
        "copies of other nodes' snapshots given up on a: only 9 MiB of host memory are free",
    ]
    assert lines(a=HeldMemory(), b=None) == []
