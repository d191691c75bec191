"""The Log tab's filters and its following, in a real browser."""

from contextlib import closing

from playwright.sync_api import expect
from tests.dashboard.stage import Show, raised, write_log

expect.set_options(timeout=60_000)


def test_ranks_are_chosen_as_on_the_command_line(show, open_page):
    for rank in range(3):
        write_log(show.runs / show.job, 1, rank, [("info", f"of rank {rank}")])
    page = open_page(show, f"#/{show.job}/log")
    messages, ranks = page.locator(".lines .msg"), page.get_by_role("textbox", name="ranks")
    for typed, shown in (("0-1", (0, 1)), ("2,", (2,)), ("0 2", (0, 2)), ("1\N{EN DASH}2", (1, 2))):
        ranks.fill(typed)
        expect(messages).to_have_text([f"of rank {rank}" for rank in shown])
    ranks.fill("x")
    expect(page.get_by_role("alert")).to_have_text("'x' is not a list of ranks. For example 0,2 or 0-7.")


def test_following_reaches_the_end_of_lines_that_wrap(show, open_page):
    def write(batch):
        write_log(show.runs / show.job, 1, 3, [("info", f"{'word ' * 150}{batch}/{n}.") for n in range(60)])

    write(0)
    page = open_page(show, f"#/{show.job}/log?rank=3")
    last = page.locator(".lines .msg").last
    for batch in range(3):
        expect(last).to_contain_text(f"{batch}/59.")
        page.evaluate("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")
        assert page.locator(".lines").evaluate("(box) => box.scrollHeight - box.scrollTop - box.clientHeight") < 2
        expect(page.get_by_role("button", name="Follow")).to_have_attribute("aria-pressed", "true")
        if batch < 2:
            write(batch + 1)


def test_the_filters_outlast_a_reload_and_another_tab_and_are_in_the_command(show, open_page):
    write_log(show.runs / show.job, 1, 5, [("info", "a & b"), ("error", "a & b failed"), ("error", "c failed")])
    page = open_page(show, f"#/{show.job}/log")
    page.get_by_role("textbox", name="ranks").fill("4-5")
    page.get_by_role("combobox", name="attempt").select_option("1")
    page.get_by_role("combobox", name="show").select_option("error")
    page.get_by_role("searchbox").press_sequentially("a & b")
    page.get_by_role("button", name="From the start").click()

    def visit_overview():
        page.get_by_role("link", name="Overview").click()
        expect(page.locator(".goodput")).to_be_visible()
        page.get_by_role("link", name="Log", exact=True).click()

    for come_back in (page.reload, visit_overview):
        come_back()
        expect(page.locator(".lines .msg")).to_have_text(["a & b failed"])
        expect(page.get_by_role("searchbox")).to_have_value("a & b")
        expect(page.get_by_role("button", name="From the start")).to_have_attribute("aria-pressed", "true")
        expect(page.locator(".log")).to_contain_text(
            f"1 line. Full log: zrun logs {show.job} --attempt 1 --rank 4-5 --tail 0"
        )


def test_a_search_covers_the_attempts_in_view_and_all_are_offered(tmp_path, open_page):
    with closing(Show(tmp_path, sizes=(2,))) as show:
        folder = show.runs / show.begin().job
        write_log(folder, 1, 1, [("info", "began"), ("error", "IndexError: boom")])
        page = open_page(show, f"#/{show.job}/log")
        messages, attempt = page.locator(".lines .msg"), page.get_by_role("combobox", name="attempt")
        expect(messages).to_have_count(2)
        show.fault(raised, 1)
        expect(attempt.get_by_role("option")).to_have_text(["newest", "all", "2", "1"])
        expect(page.locator(".head .state")).to_have_text("RUNNING")
        write_log(folder, 2, 1, [("info", "resumed")])
        expect(messages).to_have_text(["began", "IndexError: boom", "resumed"])
        expect(page.locator(".lines")).to_contain_text("Attempt 2")

        first_error = page.get_by_role("button", name="First error")
        first_error.click()
        expect(messages).to_have_text(["IndexError: boom"])
        expect(attempt).to_have_value("all")
        attempt.select_option("")
        expect(page.locator(".lines")).to_have_text("No errors in attempt 2.")
        page.get_by_role("button", name="Search all attempts").click()
        expect(messages).to_have_text(["IndexError: boom"])

        page.get_by_role("searchbox").fill("began|resumed")
        expect(messages).to_have_text(["began", "resumed"])
        expect(page.locator(".log")).to_contain_text(f"zrun logs {show.job} --attempt all --tail 0")
        page.close()
