"""Resume risks in a real browser."""

from contextlib import closing

from playwright.sync_api import expect
from tests.dashboard.stage import Show

from zrun.wire.risks import ResumeRisk

expect.set_options(timeout=60_000)


def test_risks_appear_live_once_each_and_as_text(tmp_path, open_page):
    risks = [
        ResumeRisk("state-not-saved", "model.temperature changed but is not saved", "register it as a buffer"),
        ResumeRisk("code-changed", "<img src=x>.py changed since attempt 1", "restore <b>the file</b>"),
    ]
    with closing(Show(tmp_path, sizes=(2, 2))) as show:
        page = open_page(show.begin(), f"#/{show.job}")
        card = page.get_by_role("region", name="Resume risks")
        expect(page.locator(".story")).to_be_visible()
        expect(card).to_have_count(0)
        for node in show.nodes:
            node.acts[show.job].risks = risks
        consequences = ["a resume would lose part of the state", "a resume may train with other code or settings"]
        texts = [f"{risk.code}{start}: {risk.what}{risk.hint}" for risk, start in zip(risks, consequences, strict=True)]
        expect(card.get_by_role("listitem")).to_have_text(texts)
        expect(card.locator("img, b")).to_have_count(0)
        page.close()
