"""Batch ids of unedited scripts. The reference is what the script really received, with and without zrun."""

import json
import sys
import threading
from pathlib import Path

import pytest
from tests.forking import starts
from tests.worker.stage import Stage

from zrun.agent.logs.batch_records import BatchRecords
from zrun.core.batches.batch_id import BatchId
from zrun.formats.batches import records

SCRIPT = Path(__file__).with_name("scripts") / "batch_loops.py"


def run_loops(folder, *arguments):
    stage = Stage(folder, 1)
    try:
        assert stage.run(SCRIPT, *arguments) == 0, stage.story()
    finally:
        stage.end()
    assert not stage.notes("warning")
    return json.loads((folder / "seen.json").read_text()), records.RankRecord([records.segment_path(stage.logs, 0, 0)])


@pytest.fixture(scope="module")
def observed(tmp_path_factory):
    return run_loops(tmp_path_factory.mktemp("loops"))


def test_each_step_names_the_samples_that_it_got(observed):
    seen, record = observed
    loops = {name: list(steps) for name, steps in seen["loops"].items()}
    assert [record.stream_batches(name)[0].number for name, _ in loops.pop("stream")] == [1, 2]
    unsure = [loops["prefetched"].pop(0), loops["prefetched"].pop(0), loops["accumulated"].pop(1)]
    for name, samples in unsure:  # whether the loader reads ahead is not known yet
        assert set(samples) < set(record.samples(name))
    resumed = loops.pop("resumed")
    for name, samples in (resumed.pop(5), resumed.pop(0)):  # each includes the batches that were skipped before it
        assert record.samples(name)[-len(samples) :] == samples
    for loop, steps in (loops | {"resumed": resumed}).items():
        assert [record.samples(name) for name, _ in steps] == [samples for _, samples in steps], loop
    assert [record.steps[step] for step in range(1, 13)] == [[name] for name, _ in loops["plain"]]


def test_ids_are_equal_exactly_for_equal_samples(observed):
    steps = [step for loop in ("plain", "again", "workers") for step in observed[0]["loops"][loop]]
    distinct = {(name, *samples) for name, samples in steps}
    assert (
        len(distinct) == len({name for name, _ in steps}) == len({tuple(samples) for _, samples in steps}) < len(steps)
    )
    assert all(str(BatchId.parse(name)) == name for name, _ in steps)


def test_an_error_names_its_batch_and_sample(observed):
    seen, record = observed
    assert {case: (record.samples(name), sample) for case, (name, sample) in seen["errors"].items()} == {
        "rank": ([4, 5, 6, 7], "5"),
        "last of its batch": ([3, 4, 5], "5"),
        "worker": ([4, 5, 6, 7], "5"),
        "subset": ([0, 1, 2, 3], "3"),
        "collate": ([0, 1, 2, 3], None),
    }


def test_order_and_random_numbers_are_those_without_zrun(observed, tmp_path):
    assert starts.run([sys.executable, str(SCRIPT)], cwd=tmp_path).returncode == 0

    def outcome(seen):
        ordered = {loop: [one for _, one in steps] for loop, steps in seen["loops"].items() if loop != "unordered"}
        return ordered, seen["random"]

    assert outcome(observed[0]) == outcome(json.loads((tmp_path / "seen.json").read_text()))


@pytest.mark.extended
def test_accelerate_reads_ahead_and_a_progress_bar_does_not(tmp_path):
    seen, record = run_loops(tmp_path, "accelerate")
    steps = seen["loops"]["accelerate"] + seen["loops"]["accelerate accumulated"] + seen["loops"]["progress bar"][1:]
    assert [record.samples(name) for name, _ in steps] == [samples for _, samples in steps]


def test_records_are_bounded_and_survive_a_new_agent(tmp_path, monkeypatch):
    monkeypatch.setattr(records, "SEGMENT_BYTES", 200)
    writer, target = records.RecordWriter(tmp_path, 3), tmp_path / "copy"
    agents = [BatchRecords(tmp_path, target, None) for _ in range(2)]
    for step in range(1, 61):
        writer.write(f"b{step}", samples=f"[{step}]", step=step)
        agents[step > 30].drain()
    writer.close()
    agents[1].drain(remove=True)
    assert not records.list_segments(tmp_path)
    kept = [records.segment_path(target, *segment) for segment in records.list_segments(target)]
    assert len(kept) == records.KEPT_SEGMENTS
    with kept[-1].open("a") as file:
        file.write('[]\n{"batch":"loop","parts":["loop"]}\n{"batch":"cut')
    record = records.RankRecord(kept)
    assert record.steps == {step: [f"b{step}"] for step in range(min(record.steps), 61)}
    assert (record.samples("b60"), record.samples("b1"), record.samples("loop")) == ([60], None, None)


def test_a_stalled_run_directory_does_not_stall_the_record(tmp_path, monkeypatch):
    answers = threading.Event()
    open_append = records.open_append

    def stalled_open(path):
        assert threading.current_thread() is not threading.main_thread()
        answers.wait()
        return open_append(path)

    monkeypatch.setattr(records, "open_append", stalled_open)
    monkeypatch.setattr("zrun.core.host.storage_thread.STALL_S", 0.01)
    writer = records.RecordWriter(tmp_path, 0, may_stall=True)
    for step in (1, 2):
        writer.write(f"b{step}", samples=f"[{step}]", step=step)
    assert writer.read().steps == {}
    answers.set()
    writer.close()
    assert writer.read().steps == {1: ["b1"], 2: ["b2"]}


BAD_SAMPLE = """
import os, torch
class Rows:
    def __len__(self): return 16
    def __getitem__(self, index):
        if index == 13:
            raise ValueError("corrupt")
        return torch.tensor([float(index)])
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
for batch in torch.utils.data.DataLoader(Rows(), 4, num_workers=1, multiprocessing_context="fork"):
    model(batch).sum().backward()
    optimizer.step()
    print("trained on", *batch.int().flatten().tolist())
"""


def test_incidents_logs_and_the_command_agree(make_job):
    job = make_job("train.py", nproc=1, restart="max_restarts: 2", extra="data: {quarantine_after: 0}\n")
    (job.folder / "train.py").write_text(BAD_SAMPLE)
    assert job.run() != 0, job.story()
    incidents = job.verdict["incidents"]
    (batch,) = {incident["batch"] for incident in incidents}
    assert len(incidents) > 1
    assert f"step 4, batch {batch}, sample 13)" in incidents[0]["headline"]
    assert not job.verdict["quarantined"], "no sample is replaced under quarantine_after: 0"
    assert f"rank 0, {batch}: 12, 13, 14, 15" in job.zrun("batches", "--id", batch).stdout
    (line,) = [line for line in job.log_lines(1, 0) if line["msg"] == "trained on 4 5 6 7"]
    second = json.loads(job.zrun("batches", "--step", "2", "--json").stdout)
    assert (second["batch"], second["step"], second["samples"]) == (line["batch"], line["step"], [4, 5, 6, 7])
