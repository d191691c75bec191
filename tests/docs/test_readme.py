"""The README's job runs as shown, and the manual's table says what the tests run."""

import pytest
from tests.docs.reader import ROOT, Reader
from tests.docs.strategy_table import find_tests, read_cells


def test_the_table_has_the_combinations_that_are_tested():
    tested = find_tests()
    cells = read_cells()
    assert cells == {cell: "Yes" if cell in tested else "-" for cell in cells}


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
    Reader(tmp_path).follow(ROOT / "README.md")
