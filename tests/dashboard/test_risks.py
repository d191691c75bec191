"""Resume risks in a real browser."""

from contextlib import closing

from playwright.sync_api import expect
from tests.coordinator.conftest import eventually
from tests.dashboard.stage import Show, killed

from zrun.core.diagnosis.risks import ANOTHER_TRAINING
from zrun.wire.report import Doing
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


def test_a_refused_restart_is_given_as_what_ended_the_job(tmp_path, open_page):
    with closing(Show(tmp_path, sizes=(2,))) as show:
        page = open_page(show.begin(), f"#/{show.job}")
        (node,) = show.nodes
        act = node.acts[show.job]
        act.frozen = 60
        node.step_s = 1e6  # the next attempt stays in its first step
        show.fault(killed, 1)
        eventually(lambda: (act.attempt, act.doing) == (2, Doing.RUNNING))
        act.risks = [ResumeRisk("files-edited", "train.py was edited while the job ran", "undo the change")]
        card = page.locator(".cause")
        expect(card).to_contain_text("What ended the job")
        expect(card.locator(".then")).to_have_text("Action not retried: train.py was edited while the job ran")
        page.close()


def test_a_fault_that_was_survived_is_not_given_as_what_ended_the_job(tmp_path, open_page):
    with closing(Show(tmp_path, sizes=(2,))) as show:
        page = open_page(show.begin(), f"#/{show.job}")
        show.fault(killed, 1)
        expect(page.locator(".incident-list .cost")).to_contain_text("recovered in")
        show.nodes[0].acts[show.job].risks = [ResumeRisk(ANOTHER_TRAINING, "lr was 0.1, not 0.2", "use --fresh")]
        expect(page.locator(".head .state")).to_have_text("FAILED")
        expect(page.locator(".reason")).to_contain_text("lr was 0.1, not 0.2")
        expect(page.locator(".cause")).to_have_count(0)
        page.close()
