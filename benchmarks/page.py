"""Measures the dashboard in headless Chromium: response time, and its CPU cost with 10,000 ranks.

    python benchmarks/page.py [--nodes 1250] [--seconds 20]

A real coordinator serves simulated agents (simulated_agents.py) with 8 ranks each. The cost is the coordinator's CPU
time with the dashboard open minus that without. Run it on an idle machine; the load average is reported.
"""

import asyncio
import json
import os
import shutil
import statistics
import tempfile
import time
from contextlib import suppress
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

import click
import httpx2
import psutil
from benchmarks.scale import Cluster, start, submit, until
from benchmarks.simulated_agents import RANKS
from playwright.async_api import Browser, BrowserContext, async_playwright

from zrun.spec.job import Restart

LOADS: Final = 7
WATCH: Final = """() => {
  const drawn = (what) => requestAnimationFrame(() => setTimeout(() => { window[what] ??= performance.now(); }));
  new MutationObserver(() => {
    const tab = document.querySelector('.tabs a[href$="/log"]');
    if (tab && document.querySelector(".state.large") && !window.asked) {
      window.asked = true;
      drawn("shown_ms");
      tab.click();
    } else if (window.asked && document.querySelector("section.log")) drawn("answered_ms");
  }).observe(document, { childList: true, subtree: true });
}"""
"""Records when the job's state is first painted, and when the response to a click on "Log" is."""


async def logged_in(browser: Browser, cluster: Cluster) -> BrowserContext:
    """Load the dashboard with an empty browser cache."""
    context = await browser.new_context(viewport={"width": 1440, "height": 900})
    answer = await context.request.post(f"{cluster.address}/login", data={"token": cluster.token})
    assert answer.status == 204, await answer.text()
    return context


async def time_a_load(browser: Browser, cluster: Cluster, job: str) -> tuple[float, float]:
    context = await logged_in(browser, cluster)
    page = await context.new_page()
    await page.add_init_script(f"({WATCH})()")
    await page.goto(f"{cluster.address}/#/{job}")
    while not await page.evaluate("window.answered_ms"):  # noqa: ASYNC110  (its policy forbids other waiting)
        await asyncio.sleep(0.05)
    shown, answered = await page.evaluate("[window.shown_ms, window.answered_ms]")
    await context.close()
    return shown, answered


def cpu_of_browser() -> dict[str, float]:
    """Return the browser's CPU time, with software rendering (normally GPU work) counted separately."""
    spent = {"browser": 0.0, "in_place_of_a_gpu": 0.0}
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):  # the renderer of a closed page may just have ended
            if "chrom" in process.name():
                account = "in_place_of_a_gpu" if "--type=gpu-process" in process.cmdline() else "browser"
                spent[account] += sum(process.cpu_times()[:2])
    return spent


async def cores(cluster: Cluster, seconds: float) -> dict[str, float]:
    """Measure browser and coordinator CPU use over `seconds`."""
    before, began = {**cpu_of_browser(), "coordinator": cluster.cpu_s}, time.monotonic()
    await asyncio.sleep(seconds)
    took = time.monotonic() - began
    after = {**cpu_of_browser(), "coordinator": cluster.cpu_s}
    return {name: round((after[name] - one) / took, 3) for name, one in before.items()}


async def look_at_many(browser: Browser, cluster: Cluster, job: str, seconds: float) -> dict[str, Any]:
    found: dict[str, Any] = {"not_looked_at": await cores(cluster, seconds)}
    context = await logged_in(browser, cluster)
    page = await context.new_page()
    await page.goto(f"{cluster.address}/#/{job}")
    await page.wait_for_selector("section.ranks")
    for view in ("State", "Waiting", "Table"):
        await page.get_by_role("button", name=view, exact=True).click()
        await asyncio.sleep(8.0)  # its code is compiled by then
        found[view.lower()] = await cores(cluster, seconds)
    await context.close()
    return found


async def measure(cluster: Cluster, nodes: int, seconds: float) -> dict[str, Any]:
    program = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
    headers = {"Authorization": f"Bearer {cluster.token}"}
    found: dict[str, Any] = {"load_average": os.getloadavg()[0], "vendored_bytes": vendored_bytes()}
    async with async_playwright() as playwright, httpx2.AsyncClient(base_url=cluster.address, headers=headers) as http:
        browser = await playwright.chromium.launch(executable_path=program, args=["--no-sandbox", "--disable-gpu"])
        await cluster.connect(1)
        beating = asyncio.create_task(cluster.beat(1.0))
        small = await submit(http, cluster.folder / "runs" / "small-000001", 1, Restart().lease_s)
        await until(lambda: len(cluster.running) == 1)
        loads = [await time_a_load(browser, cluster, small) for _ in range(LOADS + 1)][1:]
        for name, times in zip(("shown_ms", "answered_ms"), zip(*loads, strict=True), strict=True):
            found[name] = {"median": round(statistics.median(times)), "worst": round(max(times))}
        if nodes:
            await cluster.connect(nodes + 1, first=1)
            large = await submit(http, cluster.folder / "runs" / "large-000002", nodes, Restart().lease_s)
            await until(lambda: len(cluster.running) > nodes)
            found["ranks"] = nodes * RANKS
            found["cores"] = await look_at_many(browser, cluster, large, seconds)
        beating.cancel()
        await browser.close()
        await cluster.leave()
    found["load_average_after"] = os.getloadavg()[0]
    return found


def vendored_bytes() -> int:
    return sum(len(one.read_bytes()) for one in (files("zrun.dashboard") / "vendor").iterdir())


@click.command()
@click.option("--nodes", default=1250, show_default=True, help="0 = only how soon the page answers.")
@click.option("--seconds", default=20.0, show_default=True)
def main(nodes: int, seconds: float) -> None:
    with tempfile.TemporaryDirectory(prefix="zrun-page-") as place:
        cluster = start(Path(place))
        try:
            found = asyncio.run(measure(cluster, nodes, seconds))
        finally:
            cluster.end()
    print(json.dumps(found, indent=2))


if __name__ == "__main__":
    main()
