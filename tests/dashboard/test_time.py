"""The chart of where the time goes, and the findings, in a real browser."""

from contextlib import closing

import pytest
from playwright.sync_api import expect
from tests.dashboard.stage import Show

from zrun.core.ipc.time_account import SEES_READS, Part
from zrun.wire.findings import Finding

expect.set_options(timeout=60_000)


def test_the_parts_are_stacked_in_proportion_and_a_finding_is_shown_as_text(tmp_path, open_page):
    finding = Finding("slow", "waits-for-data", "ranks wait (<img src=x>.py:31)", hint="raise <b>num_workers</b>")
    with closing(Show(tmp_path, sizes=(2, 2))) as show:
        page = open_page(show.begin(), f"#/{show.job}")
        chart = page.get_by_role("figure", name="Where the time goes")
        expect(page.locator(".story")).to_be_visible()
        expect(chart).to_have_count(0)
        for node in show.nodes:
            act = node.acts[show.job]
            act.sees = SEES_READS
            act.shares = {Part.DATA: 0.6, Part.EVAL: 0.1}
            act.findings = [finding]
        legend = [
            "waiting for data 60 %",
            "waiting for other ranks unknown",
            "evaluation 10 %",
            "computing and the rest 30 %",
        ]
        expect(chart.get_by_role("listitem")).to_have_text(legend)
        data, evaluation, rest = (
            chart.locator(f"path.part-{name}").bounding_box() for name in ("data", "eval", "rest")
        )
        assert data["height"] == pytest.approx(2 * rest["height"], abs=1)
        assert evaluation["y"] + evaluation["height"] == pytest.approx(data["y"], abs=1)
        expect(page.locator(".goodput")).to_contain_text("wait for data during 60 % of the training")
        card = page.get_by_role("region", name="Findings")
        expect(card.get_by_role("listitem")).to_have_text([finding.code + finding.text + finding.hint])
        expect(card.locator("img, b")).to_have_count(0)

        show.nodes[0].acts[show.job].shares = {Part.SAVE: 0.3}
        expect(page.locator(".goodput dl")).to_contain_text("blocked on saves")
        page.close()
