"""The README's job runs as shown, and its table says what the tests run."""

import pytest
from tests.combinations.table import rows
from tests.docs.reader import ROOT, Reader
from tests.support.e2e import own_writers
from tests.support.e2e.strategies import JOBS

README = ROOT / "README.md"
LOOPS = {
    "Trainer,": "trainer",
    "Lightning,": "lightning",
    "Your loop with": "session",
    "Your loop,": "dcp",
    "Accelerate,": "save_state",
}


def cells_of(first_words):
    (line,) = [line for line in README.read_text().splitlines() if line.startswith(f"| {first_words}")]
    return line.strip("| ").split(" | ")[2:]


def test_the_table_has_the_combinations_that_are_tested():
    tested = {(row.loop, row.sharding) for row in rows()}
    tested |= {("session", strategy) for strategy in JOBS["ddp_zero_fsdp_hsdp"]}
    tested |= {(writer, strategy) for writer, strategy, *_ in own_writers.ROWS}
    # Under ZeRO, a loop of one's own saves with DeepSpeed instead of DCP.
    tested |= {("dcp", strategy) for writer, strategy, *_ in own_writers.ROWS if writer == "deepspeed"}
    shardings = [title.lower().replace("-", "") for title in cells_of("Loop |")]
    for first_words, loop in LOOPS.items():
        assert cells_of(first_words) == ["Yes" if (loop, sharding) in tested else "-" for sharding in shardings]


@pytest.mark.parametrize(
    ("page", "example"),
    [("README.md", "hybrid"), ("docs/guides/first-try.md", "trainer"), ("docs/guides/sharded-job.md", "sharded")],
)
def test_a_page_shows_the_job_file_that_it_launches(page, example):
    lines = (ROOT / "examples" / example / "job.yaml").read_text().splitlines(keepends=True)
    fields = "".join(line for line in lines if not line.startswith("#"))
    assert f"```yaml\n{fields}```" in (ROOT / page).read_text()


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_job_hangs_and_resumes_as_shown(tmp_path):
    Reader(tmp_path).follow(README)
