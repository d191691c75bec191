"""The manual's table of loops and strategies, and the tests behind each of its cells."""

from collections import defaultdict
from pathlib import Path

from tests.combinations.table import rows
from tests.support.e2e import own_writers
from tests.support.e2e.strategies import JOBS

PAGE = Path(__file__).parents[2] / "docs/concepts/layers.md"
LOOPS = {
    "Trainer,": "trainer",
    "Lightning,": "lightning",
    "Your loop with": "session",
    "Your loop,": "dcp",
    "Accelerate,": "save_state",
}
COMBINATION = "tests/combinations/test_rows.py::test_row[{}]"
STRATEGIES = "tests/e2e/test_strategies.py::test_a_job_ends_with_the_weights_of_plain_torchrun[killed-{}]"
OWN_WRITER = "tests/e2e/test_own_writers.py::test_the_second_attempt_ends_as_a_resume_by_hand[{}]"


def read_cells():
    """The text of each cell, by its loop and strategy."""
    strategies = [title.lower().replace("-", "") for title in _read_row("Loop |")]
    return {
        (loop, strategy): text
        for first_words, loop in LOOPS.items()
        for strategy, text in zip(strategies, _read_row(first_words), strict=True)
    }


def _read_row(first_words):
    table = PAGE.read_text().partition("### Tested combinations")[2]
    (line,) = [line for line in table.splitlines() if line.startswith(f"| {first_words}")]
    return line.strip("| ").split(" | ")[2:]


def find_tests():
    """The ids of the tests that take a loop and a strategy through a fault."""
    tests = defaultdict(list)
    for row in rows():
        tests[row.loop, row.sharding].append(COMBINATION.format(row.name))
    for strategy in JOBS["ddp_zero_fsdp_hsdp"]:
        tests["session", strategy].append(STRATEGIES.format("ddp_zero_fsdp_hsdp"))
    for row in own_writers.ROWS:
        writer, strategy, *_ = row
        loop = "dcp" if writer == "deepspeed" else writer  # under ZeRO, a loop saves with DeepSpeed instead of DCP
        tests[loop, strategy].append(OWN_WRITER.format("-".join(map(str, row))))
    return dict(tests)
