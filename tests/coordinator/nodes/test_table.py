"""A node's latest report, which two threads read."""

from zrun.coordinator.nodes import table
from zrun.wire.beats import apply_beat, split_report
from zrun.wire.report import NodeReport, Vitals


def report(serial):
    return NodeReport("n1", "boot", serial, order_serial=0, jobs={}, vitals=Vitals(), at=0.0)


def test_a_scrape_does_not_overwrite_a_report_that_arrives_meanwhile(monkeypatch):
    entry = table.NodeEntry("n1", "boot", reported_at=0.0, reported_at_machine_time=0.0)
    entry.replace_report(report(1))
    entry.take_beat(2, split_report(report(2))[1])

    def interrupted_join(stable, beat):
        monkeypatch.setattr(table, "apply_beat", apply_beat)
        entry.replace_report(report(3))
        return apply_beat(stable, beat)

    monkeypatch.setattr(table, "apply_beat", interrupted_join)
    assert entry.report.serial == 2
    assert entry.report.serial == 3
