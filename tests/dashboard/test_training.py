"""The dashboard shows spikes, a loss that is not finite, the use of memory and GPUs, and what tells runs apart."""

import math
import re
from contextlib import closing

from axe_playwright_python.sync_playwright import Axe
from msgspec import structs
from playwright.sync_api import expect
from tests.dashboard.stage import Show, spec_of, submit

from zrun.formats.metrics.points import Point, Summary
from zrun.wire.frames import encode
from zrun.wire.metrics import BadLoss, ChartData, LastLoss
from zrun.wire.report import GpuReading, Lines
from zrun.wire.usage import NodeUsage, RankUsage

expect.set_options(timeout=60_000)
HIGHEST_INK = """(canvas) => {
  const { data, width, height } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
  for (let i = 0; i < data.length; i += 4) {
    if (data[i + 3] > 20 && data[i + 2] > data[i] + 30 && data[i] > data[i + 1] + 20) return Math.floor(i / 4 / width) / height;
  }
  return 1;
}"""
"""How far from the top the curve's violet begins."""


def test_the_page_has_the_loss_of_zrun_status_and_not_the_mean(open_page, tmp_path):
    with closing(Show(tmp_path)) as show:  # of its own, since no later test could report a newer loss
        show.begin()
        points = [Point(1, 900_000, 0.0, {"loss": Summary.of_all([1.25, 3.0])})]
        data = ChartData(show.job, 1, points, LastLoss(900_000, "loss", 1.25, rank=2))
        show.nodes[0].socket.send(encode(Lines([], 0, [data])))
        page = open_page(show, f"#/{show.job}")
        expect(page.locator(".strip figcaption").first).to_have_text("loss 1.25 at step 900,000, from rank 2")
        page.close()


def test_a_diverged_run_cannot_pass_for_a_healthy_one(show, open_page, tmp_path):
    node = show.nodes[0]
    for one in show.nodes:
        one.acts[show.job].sends_charts = False
        one.acts[show.job].frozen = 4000
        one.gpus = (GpuReading(0, 0.9, 60 << 30, 80 << 30), GpuReading(1, 0.5, 40 << 30, 80 << 30))
    steps = range(3000, 4001)
    spike = 3330  # not on a grid line, whose grey would hide the violet at some sub-pixel positions
    losses = [math.nan if step >= 3900 else 90.0 if step == spike else 2 + 0.3 * math.sin(step**2) for step in steps]
    points = [Point(1, step, 0.0, {"loss": Summary.of(loss)}) for step, loss in zip(steps, losses, strict=True)]
    node.socket.send(encode(Lines([], 0, [ChartData(show.job, 1, points, LastLoss(4000, "loss", math.nan))])))
    node.acts[show.job].usage = NodeUsage((RankUsage(0, 3 << 30, 0, 40, 1024),))
    node.acts[show.job].bad_losses = [BadLoss(3900, 2, "loss", "nan")]

    page = open_page(show, f"#/{show.job}")
    expect(page.locator(".notes")).to_contain_text("loss became nan at step 3900 on rank 2.")
    expect(page.locator(".notes code")).to_have_text(f"zrun resume {show.job} --step 3800")
    expect(page.locator(".strip figcaption").first).to_have_text("loss not finite at step 4,000, from rank 0")

    page.get_by_role("link", name="Enlarge loss").click()
    page.get_by_label("smoothing").fill("0.9")
    caption = page.locator(".caption")
    expect(caption).to_contain_text("Smoothed by 0.9.")
    expect(caption).to_contain_text(re.compile(r"One point per \d steps.*the first by step 3,90\d", re.DOTALL))
    assert page.locator(".plot canvas").evaluate(HIGHEST_INK) < 0.2, "the spike reaches the top despite the smoothing"
    page.screenshot(path=tmp_path / "charts.png")
    smooth = "async (ys) => (await import('/assets/curves.js')).line(ys.map((y, x) => ({ x, y })), 0.5)[1]"
    assert page.evaluate(smooth, [3, 6, None, 1]) == [3, 5, None, 1]

    page.get_by_role("link", name="Nodes").click()
    expect(page.locator(".strip figcaption")).to_have_text(
        [
            "memory per rank 3.0 GiB",
            re.compile("^memory per node"),
            "open files per rank 40",
            "/dev/shm per node 0 B",
            "GPU utilization 70 % (50 % to 90 %)",
            re.compile("^memory per GPU 50.0 GiB"),
        ]
    )

    for number in range(2):
        spec = structs.replace(spec_of("sweep"), run=["train.py", "--lr", f"0.{number + 1}", "<img src=x>"])
        submit(show.served, spec, show.runs / f"sweep-00000{number}")
    page.goto(f"{show.served.address}/#/")
    expect(page.get_by_role("row", name=re.compile("gpt2 .*loss became nan at step 3900.* nan "))).to_be_visible()
    page.screenshot(path=tmp_path / "list.png")
    commands = ["… --lr 0.2 '<img src=x>'", "… --lr 0.1 '<img src=x>'", "train.py"]
    expect(page.locator(".list .command")).to_have_text(commands)
    page.get_by_label("Filter jobs").fill("SWEEP 0.2")
    expect(page.locator(".list .command")).to_have_text(["train.py --lr 0.2 '<img src=x>'"])
    audit = Axe().run(page)
    assert audit.violations_count == 0, audit.generate_report()
    page.get_by_label("Filter jobs").fill("nothing like it")
    expect(page.get_by_text("No job matches the filter.")).to_be_visible()
