# ruff: noqa: F811 - the fixture is imported
"""The address that zrun prints for a Python tool shows each of the tool's launches in turn."""

import re

import pytest
from playwright.sync_api import expect
from tests.dashboard.conftest import SLOW_MS
from tests.support.e2e.takeover import folder  # noqa: F401

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]

TOOL = """
subprocess.check_call([sys.executable, "stage.py", "preparing"])
for name in ("one", "two"):
    subprocess.check_call(["torchrun", f"{name}.py", name])
"""


def test_an_open_page_follows_the_launches(folder, browser):
    for name in ("preparing", "one", "two"):
        folder.write(f"hold-{name}", "")
        folder.write(f"{name}.py", (folder.folder / "stage.py").read_text())
    folder.tool(TOOL)
    folder.type("tool")
    folder.reaches("preparing")
    page = browser.new_page()
    page.goto(folder.zrun("dashboard").stdout.strip())
    for stage, job in [("preparing", "tool"), ("one", "tool-one"), ("two", "tool-two")]:
        expect(page).to_have_url(re.compile(rf"#/{job}-\w{{6}}$"), timeout=SLOW_MS)
        expect(page.get_by_role("navigation", name="Breadcrumb")).to_contain_text(job, timeout=SLOW_MS)
        expect(page.locator("main")).to_contain_text(re.compile("running|starting", re.IGNORECASE), timeout=SLOW_MS)
        folder.reaches(stage)
        (folder.folder / f"hold-{stage}").unlink()
    assert folder.finish() == 0, folder.output()
