"""Looking a step or a batch up in the records of many attempts."""

from contextlib import closing

import pytest

from zrun.core.run_dir import RunFolder
from zrun.formats.batches import lookup
from zrun.formats.batches.records import RankRecord, RecordWriter


def name(step):
    return f"e0-s{step:06d}-00000000"


@pytest.fixture
def run(tmp_path):
    """Attempt N trains the steps from 10 N to 10 N + 10, so that each repeats one step, with other samples."""
    run = RunFolder(tmp_path)
    for attempt in range(1, 21):
        run.batch_records(attempt).mkdir(parents=True)
        with closing(RecordWriter(run.batch_records(attempt), 0)) as writer:
            # A script that resumes by itself has its first step renumbered.
            writer.write(name(10 * attempt), samples=f"[{attempt}]", step=1)
            writer.renumber(1, 10 * attempt)
            for step in range(10 * attempt + 1, 10 * attempt + 11):
                writer.write(name(step), samples=f"[{attempt}]", step=step)
    return run


@pytest.mark.parametrize(
    ("step", "batch", "attempts"), [(None, None, [20]), (20, None, [2, 1]), (15, None, [1]), (None, name(55), [5])]
)
def test_only_the_attempts_that_have_it_are_parsed(run, monkeypatch, step, batch, attempts):
    parsed = []
    monkeypatch.setattr(lookup, "RankRecord", lambda paths: parsed.append(paths[0].parent) or RankRecord(paths))
    found = lookup.look_up(run, run.checkpoints, [], step=step, batch=batch, latest=1)
    assert [version["attempt"] for version in (found, *found["earlier"])] == attempts
    assert parsed == [run.batch_records(attempt) for attempt in attempts]
