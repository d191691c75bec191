"""A node's latest report, which two threads read."""

from zrun.coordinator.nodes import table
from zrun.wire.beats import join, split_report
from zrun.wire.report import NodeReport, Vitals


def report(serial):
    return NodeReport("n1", "boot", serial, order_serial=0, jobs={}, vitals=Vitals(), at=0.0)


def test_a_scrape_does_not_overwrite_a_report_that_arrives_meanwhile(monkeypatch):
    entry = table.NodeEntry("n1", "boot", heard=0.0, came=0.0)
    entry.take(report(1))
    entry.take_beat(2, split_report(report(2))[1])

    def interrupted_join(stable, beat):
        monkeypatch.setattr(table, "join", join)
        entry.take(report(3))
        return join(stable, beat)

    monkeypatch.setattr(table, "join", interrupted_join)
    assert entry.report.serial == 2
    assert entry.report.serial == 3
