"""The address holds the user's choices, and one that names no page gives a message."""

import re

from playwright.sync_api import expect

JOB = "#/gpt2-7f3a91"
expect.set_options(timeout=60_000)


def test_choices_survive_a_reload_and_a_change_of_tab_and_add_no_history(show, open_page):
    page = open_page(show, f"{JOB}/charts")
    entries = page.evaluate("history.length")
    log_scale = page.get_by_role("button", name="Log scale")
    log_scale.click()
    expect(page).to_have_url(re.compile(r"/charts\?log=1$"))
    assert page.evaluate("history.length") == entries
    page.get_by_role("link", name="Settings").click()
    expect(page).to_have_url(re.compile(r"/settings$"))
    page.reload()
    page.get_by_role("link", name="Charts").click()
    expect(log_scale).to_have_attribute("aria-pressed", "true")
    log_scale.click()
    expect(page).to_have_url(re.compile(r"/charts$"))
    expect(page.get_by_role("link", name="Charts")).to_have_attribute("href", f"{JOB}/charts")


def test_an_address_of_no_page_gives_a_message(show, open_page):
    page = open_page(show, JOB)
    heading = page.get_by_role("heading", level=1)
    for path in ("#/50%", "#/-/nothing", f"{JOB}/%E0"):
        page.goto(f"{show.served.address}/{path}")
        expect(heading).to_have_text("There is no page at this address.")
        page.reload()
        expect(heading).to_have_text("There is no page at this address.")
        page.get_by_role("link", name="All jobs", exact=True).click()
        expect(heading).to_have_text("Jobs")


def test_the_title_leaves_with_the_job(show, open_page):
    page = open_page(show, "#/")
    page.get_by_role("link", name="gpt2").click()
    expect(page).to_have_title("RUNNING gpt2 · zrun")
    page.go_back()
    expect(page).to_have_title("zrun")
