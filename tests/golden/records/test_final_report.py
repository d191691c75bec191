"""A job whose ranks finished during an upgrade is known to have succeeded, and so does not train again."""

from pathlib import Path

from zrun.core.run_dir import RunFolder
from zrun.wire.final_report import read_final_report
from zrun.wire.report import Doing

RUN = RunFolder(Path(__file__).parents[1] / "final-report-1")


def test_the_stored_report_of_a_finished_attempt_is_read():
    report = read_final_report(RUN, "n0", "155e4db00963", 1)
    assert (report.doing, report.total_steps) == (Doing.FINISHED, 150)
    assert report.checkpoints[-1].step == 150
