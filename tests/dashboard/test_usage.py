"""What the ranks use, charted in a real browser."""

import re
from contextlib import closing

from playwright.sync_api import expect
from tests.dashboard.stage import Show

from zrun.wire.usage import NodeUsage, RankUsage

expect.set_options(timeout=60_000)
GIB = 1 << 30


def test_each_resource_has_a_chart_in_which_one_growing_rank_shows(tmp_path, open_page):
    with closing(Show(tmp_path, sizes=(2,))) as show:
        page = open_page(show.begin(), f"#/{show.job}/nodes")
        captions = page.locator(".strip figcaption")
        for more in range(1, 5):
            steady = RankUsage(0, 2 * GIB, GIB, 100, 1024, 10 * GIB)
            growing = RankUsage(1, (2 + 2 * more) * GIB, GIB, 100 + 200 * more, 1024, (10 + 2 * more) * GIB)
            show.nodes[0].acts[show.job].usage = NodeUsage((steady, growing), more * GIB, 64 * GIB)
            expect(captions.first).to_contain_text(f"to {2 + 2 * more}.0 GiB")
        expect(captions).to_have_text(
            [
                "memory per rank 6.0 GiB (2.0 GiB to 10.0 GiB)",
                re.compile("^memory per node"),
                "open files per rank 500 (100 to 900)",
                "/dev/shm per node 4.0 GiB",
                "GPU tensors per rank 14.0 GiB (10.0 GiB to 18.0 GiB)",
            ]
        )
        page.screenshot(path=tmp_path / "usage.png", full_page=True)
        page.close()
