"""Logging in and out, in a real browser."""

import json
import re
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import httpx2
from playwright.sync_api import expect
from tests.dashboard.stage import Show, spec_of, write_log

from zrun.cli.dashboard.catalog import RunCatalog
from zrun.client import registry
from zrun.client.lookup import Target
from zrun.spec.job import spec_to_dict

expect.set_options(timeout=60_000)


def test_a_copy_of_the_cookie_is_of_no_use_after_logging_out(show, open_page):
    page, other = open_page(show, "#/"), open_page(show, "#/")
    (cookie,) = page.context.cookies()

    def ask_with_copy():
        headers = {"cookie": f"{cookie['name']}={cookie['value']}"}
        return httpx2.get(f"{show.served.address}/api/jobs", headers=headers, timeout=60).status_code

    assert ask_with_copy() == 200
    page.get_by_role("button", name="Log out").click()
    expect(page.get_by_label("Token")).to_be_visible()
    assert ask_with_copy() == 401
    port = show.served.port
    show.served.kill()
    show.served.start(port)
    assert ask_with_copy() == 401
    assert other.request.get(f"{show.served.address}/api/jobs").status == 200


def test_logging_out_without_a_coordinator_says_so_and_keeps_the_page(tmp_path, open_page):
    with closing(Show(tmp_path, sizes=(2,))) as show:
        page = open_page(show.begin(), f"#/{show.job}")
        expect(page.get_by_role("heading", level=1)).to_have_text("gpt2")
        show.served.kill()
        page.get_by_role("button", name="Log out").click()
        expect(page.get_by_role("dialog", name="Not logged out")).to_contain_text("expires within 12 hours")
        page.get_by_role("button", name="Close").click()
        expect(page.get_by_role("dialog")).to_have_count(0)
        expect(page.get_by_role("heading", level=1)).to_have_text("gpt2")


def test_logging_in_leads_to_the_link_that_was_opened_also_when_the_session_has_ended(show, browser):
    write_log(show.runs / show.job, 1, 1, [("info", "a line")])
    link = f"{show.served.address}/#/{show.job}/log?rank=1"
    with closing(browser.new_context()) as context:
        context.set_default_timeout(60_000)
        page = context.new_page()
        page.goto(link)
        for has_session_ended in (False, True):
            if has_session_ended:
                context.clear_cookies()  # the log's next request is refused
            expect(page.get_by_label("Token")).to_be_visible()
            page.wait_for_load_state()
            page.get_by_label("Token").fill(show.served.token)
            page.get_by_role("button", name="Log in").click()
            expect(page.get_by_role("textbox", name="ranks")).to_have_value("1")
            assert page.url == link


def test_a_whole_login_link_serves_as_the_token(show, browser):
    with closing(browser.new_context()) as context:
        context.set_default_timeout(60_000)
        page = context.new_page()
        page.goto(f"{show.served.address}/login")
        page.get_by_label("Token").fill(f"http://localhost:1/login?job={show.job}#token={show.served.token}")
        page.get_by_role("button", name="Log in").click()
        expect(page).to_have_url(f"{show.served.address}/#/{show.job}")


def test_the_list_of_stored_runs_says_how_to_give_a_missing_token(show, monkeypatch):
    for name in ("ZRUN_TOKEN", "ZRUN_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)
    catalog = RunCatalog(Target(show.job, "gpt2", None, show.served.address), None)
    (row,) = catalog.summaries(0, 10, show.job)["jobs"]
    assert "needs a token, and none was given; set ZRUN_TOKEN" in row["reason"]


def test_the_page_of_stored_runs_says_how_to_give_a_missing_token(show, open_page, tmp_path, monkeypatch):
    for name in ("ZRUN_TOKEN", "ZRUN_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    folder = tmp_path / show.job
    folder.mkdir()
    (folder / "spec.json").write_text(json.dumps(spec_to_dict(spec_of())))
    registry.register(show.job, "gpt2", folder, coordinator=show.served.address)
    command = [sys.executable, "-m", "zrun.cli.main", "dashboard", "--all"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as server:
        try:
            address, _, token = server.stdout.readline().strip().partition("/login#token=")
            page = open_page(SimpleNamespace(served=SimpleNamespace(address=address, token=token)))
            expect(page.locator("main")).to_contain_text(re.compile("needs a token, and none was given.*ZRUN_TOKEN"))
            page.get_by_role("link", name="Jobs", exact=True).click()
            row = page.get_by_role("row", name=show.job)
            expect(row).to_contain_text("needs a token, and none was given; set ZRUN_TOKEN")
            page.close()
        finally:
            server.terminate()
