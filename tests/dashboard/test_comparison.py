"""Comparing two runs: values and averages, restarts, the choice of metric and run, and the address."""

import json
import re

import pytest
from playwright.sync_api import expect
from tests.coordinator.conftest import eventually
from tests.dashboard.stage import killed, spec_of, submit

from zrun.cli.main import main
from zrun.coordinator.jobs.chart_columns import to_columns
from zrun.core.run_dir import RunFolder
from zrun.formats.metrics.points import Points, Summary
from zrun.formats.metrics.records import Record

expect.set_options(timeout=60_000)
SHORT, LONG, UNRECORDED = "short-000001", "long-000002", "unrecorded-000003"


def store_run(show, job, metric, attempts, *, has_records=True):
    """Queue a job whose folder has the series and the records of `attempts`, which are ranges of steps."""
    folder = RunFolder(show.runs / job)
    folder.metrics.mkdir(parents=True)
    points, lines = Points(), []
    for attempt, steps in enumerate(attempts, 1):
        for step in steps:
            values = {metric: step * 37 % 101 + 100.0 * attempt, "accuracy": step / 8}
            lines.append(Record(len(lines), attempt, 0, step, step, values).to_line())
            points.add(attempt, step, len(lines), {name: Summary.of(value) for name, value in values.items()})
    if has_records:
        folder.node_metrics("n0").write_bytes(b"".join(lines))
    columns = {"step": [point.x for point in points.ordered()]} | to_columns(points.ordered())
    loss = {"name": metric, "step": attempts[-1][-1], "value": 1.0}
    series = {"every_s": 1, "steps_per_point": points.width, "saving_s": 0, "columns": columns, "loss": loss}
    (folder.root / "series.json").write_text(json.dumps(series))
    submit(show.served, spec_of(job.partition("-")[0]), folder.root)


@pytest.fixture(scope="module")
def runs(show):
    store_run(show, SHORT, "loss", [range(1, 41)])
    store_run(show, LONG, "train_loss", [range(1, 301), range(21, 4001)])
    store_run(show, UNRECORDED, "loss", [range(1, 1501)], has_records=False)
    return show


def point_at(page, step, first, last):
    """Move the cursor to a step of a chart that shows `first` to `last`, and return the legend's values."""
    expect(page.locator(".caption")).to_contain_text(f"Steps {first:,} to {last:,}.")
    area = page.locator(".u-over")
    area.hover(position={"x": area.bounding_box()["width"] * (step - first) / (last - first), "y": 50})
    return page.locator(".u-value")


def test_averages_are_called_so_and_a_zoom_has_the_values_of_zrun_metrics(runs, open_page, monkeypatch, capsys):
    monkeypatch.setenv("ZRUN_TOKEN", runs.served.token)
    assert main(["metrics", LONG, "--json", "--coordinator", runs.served.address]) == 0
    exported = {row["step"]: row["values"] for row in map(json.loads, capsys.readouterr().out.splitlines())}

    page = open_page(runs, f"#/{SHORT}/charts?compare={LONG}")
    caption = page.locator(".caption")
    expect(caption).to_contain_text(f"{LONG}: one point per 8 steps, their average. For single values, zoom in")
    expect(page.locator(".u-label")).to_have_text(["step", f"{SHORT}, loss", f"{LONG}, train_loss"])
    expect(point_at(page, 2007, 1, 4000).last).to_have_text(re.compile(r" \(mean of steps 2,000.2,007\)$"))

    page.goto(f"{page.url}&from=1&to=40")
    expect(caption).to_contain_text("Steps 1 to 40.")
    expect(caption).not_to_contain_text("average")
    for step in (5, 20, 21, 39):  # the second attempt has repeated the steps from 21
        expected = [str(step), str(step * 37 % 101 + 100), f"{exported[step]['train_loss']:g}"]
        expect(point_at(page, step, 1, 40)).to_have_text(expected)
    page.get_by_label("its metric").select_option("accuracy")
    expect(page.locator(".u-label").last).to_have_text(f"{LONG}, accuracy")
    expect(caption).not_to_contain_text("average")
    expect(point_at(page, 5, 1, 40).last).to_have_text(f"{exported[5]['accuracy']:g}")


def test_a_run_without_records_keeps_its_averages_and_says_so(runs, open_page):
    page = open_page(runs, f"#/{SHORT}/charts?compare={UNRECORDED}&from=1&to=40")
    expect(page.locator(".caption")).to_contain_text(f"{UNRECORDED}: one point per 4 steps, their average.")
    expect(point_at(page, 6, 1, 40).last).to_have_text(re.compile(r" \(mean of steps 4.7\)$"))


def test_the_comparison_and_the_zoom_survive_a_reload_and_a_change_of_tab(runs, open_page):
    page = open_page(runs, f"#/{SHORT}/charts?from=9&to=x")
    caption = page.locator(".caption")
    expect(caption).to_contain_text("Steps 1 to 40.")
    page.get_by_label("compare with").select_option(LONG)
    page.get_by_label("its metric").select_option("accuracy")
    page.get_by_role("button", name="Zoom in").click()
    page.get_by_role("link", name="Settings").click()
    page.get_by_role("link", name="Charts").click()
    page.reload()
    expect(caption).to_contain_text("Steps 2,001 to 4,000.")
    expect(page.get_by_label("compare with")).to_have_value(LONG)
    expect(page.get_by_label("its metric")).to_have_value("accuracy")
    page.get_by_role("button", name="By time").click()
    expect(page.get_by_role("button", name="Reset zoom")).to_be_disabled()


def test_the_second_runs_restarts_are_marked(runs, open_page):
    for attempt, step in ((2, 900_000), (3, 900_100)):
        for node in runs.nodes:
            node.total, node.acts[runs.job].frozen = 10**6, step
        eventually(lambda step=step: runs.now()["step"] >= step - 1)
        if attempt == 2:
            runs.fault(killed, 1)
        else:
            runs.served.post(f"/api/jobs/{runs.job}/restart")
        runs.runs_again(attempt)
    page = open_page(runs, f"#/{SHORT}/charts")
    page.evaluate("""() => {
      const draw = CanvasRenderingContext2D.prototype.fillText;
      window.drawn = new Set();
      CanvasRenderingContext2D.prototype.fillText = function (text, ...place) { drawn.add(text); draw.call(this, text, ...place); };
    }""")
    page.get_by_label("compare with").select_option(runs.job)
    expect(page.locator(".run-events li")).to_have_text(
        [
            f"{SHORT}: no incidents or restarts",
            f"{runs.job}: incident 1 at step 900,000, restart from step 899,999, restart from step 900,099",
        ]
    )
    page.goto(f"{page.url}&from=899950&to=900150")
    page.wait_for_function("() => drawn.has('↻') && drawn.has(1)")


def test_a_restart_from_an_unknown_step_comes_after_the_last_completed_one(runs, open_page):
    page = open_page(runs, f"#/{SHORT}/charts")

    def restarts(*attempts, first=1):
        """Return the restarts' texts for a run whose last sample was taken during step 89."""
        series = {"columns": {"step": [1, 89], "at_s": [1, 9]}}
        blank = {"first_step": None, "resumed_step": None, "completed_step": None, "end_unseen": False}
        listed = [{**blank, "attempt": n, "ordered_at_s": 10 * (n - 1), **one} for n, one in enumerate(attempts, first)]
        markers = page.evaluate(
            "async (run) => (await import('/assets/runs.js')).markersOf(...run, 'columns', true)",
            [series, {"incidents": [], "attempts": listed}],
        )
        return [marker["text"] for marker in markers]

    assert restarts({"completed_step": 88}, {}, {}) == ["restart after step 88"] * 2
    assert restarts({}, {}) == ["restart after step 0"]
    assert restarts({"completed_step": 40, "end_unseen": True}, {}) == ["restart after step 89"]
    assert restarts({}, first=500) == ["restart after step 89"]


@pytest.mark.long
def test_the_menu_reaches_a_run_behind_200_newer_ones(runs, open_page):
    for number in range(200):
        submit(runs.served, spec_of("sweep"), runs.runs / f"sweep-{number:06x}")
    page = open_page(runs, f"#/{SHORT}/charts")
    menu = page.get_by_label("compare with")
    expect(menu).to_contain_text("and 4 older")
    page.get_by_label("Search the runs").fill("long")
    menu.select_option(LONG)
    page.reload()
    expect(menu).to_have_value(LONG)
    expect(page.locator(".u-legend")).to_contain_text(LONG)


def watch_charts(page):
    """Make the newest chart `window.chart`."""
    page.wait_for_load_state()
    page.evaluate(
        "() => { uPlot = new Proxy(uPlot, { construct: (Chart, given) => (window.chart = new Chart(...given)) }); }"
    )


def test_the_y_axis_follows_each_zoom_at_once(runs, open_page):
    page = open_page(runs, f"#/{SHORT}/settings")
    watch_charts(page)
    page.goto(f"{runs.served.address}/#/{SHORT}/charts?metric=accuracy")
    scales = "() => [chart.scales.x.min, chart.scales.y.min]"
    expect(page.locator(".caption")).to_contain_text("Steps 1 to 40.")
    # The axes are read after each frame in which x has changed, so that no later update can repair them.
    page.evaluate(f"() => {{ window.seen = []; chart.hooks.draw.push(() => seen.push(({scales})())); }}")
    for button, first in (("Zoom in", 21), ("Reset zoom", 1)):
        page.evaluate("seen.length = 0")
        page.get_by_role("button", name=button).click()
        eventually(lambda first=first: first in [x for x, _ in page.evaluate("seen")])
        lowest = next(y for x, y in page.evaluate("seen") if x == first)
        assert first / 8 - 0.7 < lowest <= first / 8


def test_a_comparison_by_time_has_no_line_through_a_downtime(runs, open_page):
    def serve(job, times, attempts):
        columns = {"at_s": times, "attempt": attempts, "step": list(range(1, len(times) + 1))}
        series = {"job": job, "every_s": 1, "usage": {}, "columns": columns | {"loss": [1.0] * len(times)}}
        page.route(f"**/{job}/series", lambda route: route.fulfill(json=series))

    page = open_page(runs, "#/")
    watch_charts(page)
    serve(SHORT, [0, 1, 8, 9], [1, 1, 2, 2])
    serve(LONG, list(range(10)), [1] * 10)
    page.goto(f"{runs.served.address}/#/{SHORT}/charts?compare={LONG}&x=time")
    expect(page.locator(".u-label")).to_have_count(3)
    # uPlot draws through a value that is undefined, and leaves a gap for null.
    gaps = page.evaluate("chart.data[0].filter((x, i) => chart.data[1][i] === null)")
    assert gaps == [2, 3, 4, 4.5, 5, 6, 7]


def test_a_deleted_run_is_reported_in_two_sentences(runs, open_page):
    page = open_page(runs, f"#/{SHORT}/charts?compare=deleted-000009")
    expect(page.get_by_role("alert")).to_have_text(
        "No job 'deleted-000009' on this coordinator. zrun ls lists all jobs."
    )
