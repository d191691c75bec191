"""Real leaks against real limits. benchmarks/growth.py runs the other kinds."""

import json
import re

import pytest
from benchmarks.growth import JOBS, names, run_job

from zrun.core.diagnosis.growth import Growth

pytestmark = [pytest.mark.long, pytest.mark.system("root")]


@pytest.mark.parametrize(
    ("kind", "ranks", "options"), [("kept-batches", 2, ["--observe"]), ("memory-in-worker", 1, []), ("gpu", 1, [])]
)
def test_a_leak_is_charted_warned_of_once_and_named_in_the_verdict(tmp_path, kind, ranks, options):
    # The limit leaves room for a leak of well over twice the memory that Python and torch need.
    verdict = run_job(kind, 24, tmp_path, ranks, *options, memory_bytes=2000 << 20)
    console = (tmp_path / "console").read_text()
    [warning] = [finding for finding in verdict["findings"] if finding["topic"] == "growth"]
    [incident] = [incident for incident in verdict["incidents"] if not incident["suspicion"]]
    assert names(Growth.from_dict(warning["evidence"]), JOBS[kind], ranks - 1), console
    assert names(Growth.from_dict(incident["growth"]), JOBS[kind], ranks - 1), console
    assert warning["text"] in console.partition("Traceback")[0]
    assert re.search(r"\(as of step \d+\)$", warning["text"])
    assert " ".join(incident["description"].split()) in " ".join(console.split())
    assert "likely cause: " in incident["description"]
    usage = json.loads(next(tmp_path.rglob("series.json")).read_text())["usage"]
    column = {"kept-batches": "open_files:max", "memory-in-worker": "rank_memory_bytes", "gpu": "rank_gpu_bytes"}[kind]
    values = [value for value in usage[column] if value is not None]
    assert max(values) > 2 * values[len(values) // 4]
