"""The table of attempts."""

from playwright.sync_api import expect

expect.set_options(timeout=60_000)
DESCRIBE = """async (attempts) => {
  const main = document.querySelector("script[type=module]").src;
  const { describeSteps } = await import(new URL("attempts.js", main));
  return attempts.map((one) => describeSteps(one, 0));
}"""
OVERFLOW_WITH_ORIGIN = """(box, text) => {
  box.querySelector(".origin").textContent = text;
  box.querySelector("td").textContent = "failed · incident 12";
  return box.scrollWidth - box.clientWidth;
}"""


def test_an_attempt_that_fails_in_its_first_step_has_no_steps(show, open_page):
    resumed = {"first_step": None, "resumed_from": {"step": 272}}
    attempts = [{**resumed, "completed_step": 272}, {**resumed, "completed_step": 280}, {"first_step": None}]
    assert open_page(show, "#/").evaluate(DESCRIBE, attempts) == ["\N{EN DASH}", "to 280", "\N{EN DASH}"]


def test_a_long_origin_leaves_the_last_columns_in_view(show, open_page):
    page = open_page(show, f"#/{show.job}", viewport={"width": 1280, "height": 800})
    origin = "step 12,262, memory, only weights and optimizer verified"
    assert page.locator(".attempts .scroll").evaluate(OVERFLOW_WITH_ORIGIN, origin) <= 1
