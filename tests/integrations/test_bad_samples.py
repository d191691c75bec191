"""What a rank reports about a sample that raises, and what its loops receive once that is quarantined."""

import json
from pathlib import Path

import pytest
from tests.worker.stage import Stage

from zrun.core.ipc.settings import RankSettings
from zrun.formats.batches import records

SCRIPT = Path(__file__).with_name("scripts") / "bad_sample_loops.py"
QUARANTINED = [f"sample 5 of {name}/12, spare 4" for name in ("Rows", "Batched", "Lazy")]
EVALUATIONS = ("silent evaluation", "the same loader evaluates", "no_grad")
WITHOUT_5 = [[0, 1, 2, 3], [4, 4, 6, 7], [8, 9, 10, 11]]


def run_loops(folder, *arguments, **settings):
    stage = Stage(folder, 1, RankSettings(**settings))
    try:
        assert stage.run(SCRIPT, *arguments) == 0, stage.story()
    finally:
        stage.end()
    assert not stage.notes("warning")
    return json.loads((folder / "seen.json").read_text()), stage


def test_a_training_sample_is_reported_and_an_evaluations_is_not(tmp_path):
    seen, _ = run_loops(tmp_path)
    assert [seen.pop(name) for name in EVALUATIONS] == [None] * 3
    assert seen.pop("healthy twin") == [[0, 1, 2, 3, 4, 5], [6, 7, 8, 9, 10, 11]]
    assert {name: (read["index"], read["is_training"]) for name, read in seen.items()} == dict.fromkeys(seen, (5, True))
    assert {read["source"] for read in seen.values()} == {"Rows/12", "Batched/12", "Lazy/12"}
    assert all(read["spare"] not in (None, 5) for read in seen.values())


@pytest.mark.long
def test_a_validation_set_that_is_read_within_steps_is_not_taken_for_training_but_zipped_loaders_are(tmp_path):
    seen, _ = run_loops(tmp_path, "several")
    zipped = [seen.pop("first of two"), seen.pop("second of two")]
    assert [(read["source"], read["is_training"]) for read in zipped] == [
        ("Labelled/12", True),
        ("Unlabelled/12", True),
    ]
    assert len(seen) == 17
    assert {name: read["is_training"] for name, read in seen.items()} == dict.fromkeys(seen, False)


@pytest.mark.long
def test_a_sample_of_another_shape_is_named_only_if_it_is_the_only_one_among_several(tmp_path):
    seen, _ = run_loops(tmp_path, "ragged")
    named = {name: read and read["index"] for name, read in seen.items()}
    assert named == {"in the middle": 5, "first, in a worker": 4, "one of two": None, "two of four": None}


@pytest.mark.long
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_the_sample_is_found_however_the_workers_are_started(tmp_path, method):
    read = run_loops(tmp_path, method)[0][method]
    assert (read["source"], read["index"], read["is_training"]) == ("Rows/12", 5, True)


def test_a_quarantined_sample_is_replaced_only_in_training_and_the_record_says_so(tmp_path):
    seen, stage = run_loops(tmp_path, bad_samples=QUARANTINED)
    assert seen == {
        "first batch": [[0, 1, 2, 3, 4, 4], [6, 7, 8, 9, 10, 11]],
        **dict.fromkeys(("plain", "next epoch", "workers", "collated"), WITHOUT_5),
        "healthy twin": [[0, 1, 2, 3, 4, 5], [6, 7, 8, 9, 10, 11]],
        **dict.fromkeys(EVALUATIONS),
        "alone": [[4], [4], [6]],
        "subset": [[4, 4], [6, 7]],
        "batched": [[1, 2, 3, 4], [8, 6, 7, 8]],
    }
    record = records.RankRecord([records.segment_path(stage.logs, 0, 0)])
    assert record.used_in(4) == ["4", "4", "6", "7"]


def test_an_observed_job_is_not_changed(tmp_path):
    seen, _ = run_loops(tmp_path, bad_samples=QUARANTINED, observe=True)
    assert seen.pop("healthy twin")
    assert seen == dict.fromkeys(seen)


RAGGED = """
import time, torch
from torch.utils.data import DataLoader, get_worker_info

class Rows:
    width = 1

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return torch.ones(self.width + (index == 5))

def open_rows(_):
    get_worker_info().dataset.width = 1

torch.multiprocessing.set_start_method("fork")
rows, workers = Rows(), {workers}
if workers:
    rows.width = None
optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
try:
    list(DataLoader(rows, 4, num_workers=workers, worker_init_fn=open_rows))
{handler}
"""
WAITS_FOR_THE_REPORT = """finally:
    while '"sample"' not in open("attempt-1/rank-0.notes").read().replace('"sample": null', ""):
        time.sleep(0.01)
"""


@pytest.mark.parametrize(
    ("workers", "handler"),
    [(1, "finally: pass"), (0, "except RuntimeError: raise SystemExit(1)"), (0, WAITS_FOR_THE_REPORT)],
    ids=["in a worker that opens the data", "logged before an exit", "before the end of a slow cleanup"],
)
def test_a_fatal_error_of_a_whole_batch_names_the_sample(tmp_path, workers, handler):
    stage = Stage(tmp_path, 1, RankSettings())
    try:
        assert stage.run(stage.script(RAGGED.format(workers=workers, handler=handler))) == 1, stage.story()
    finally:
        stage.end()
    (report,) = stage.final_reports()
    assert (report["sample"], report["failed_read"]["is_training"], report["failed_read"]["spare"]) == ("5", True, 4)
