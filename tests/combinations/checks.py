"""The checks that follow every row. The truth is the script's own record and a run under plain torchrun."""

import json
import re
from collections import Counter
from dataclasses import dataclass, field

from tests.combinations.reference import save_steps
from tests.stories.checker import COMPLAINT
from tests.stories.run import read_records

EVENT_STEP = 8
"""witness.EVENT_STEP."""


@dataclass
class Step:
    """One step of all ranks."""

    number: int
    rate: float
    samples: list[int] = field(default_factory=list)


def _read_steps(records, attempt):
    steps = {}
    for (record_attempt, _), record in records.items():
        for line in record.lines:
            if record_attempt == attempt and "begun" in line:
                step = steps.setdefault(line["begun"], Step(line["begun"], line["rate"]))
                step.samples += line["samples"]
    return list(steps.values())


def _batches(steps):
    return [step.samples for step in steps]


class Outcome:
    """What a row's job has left in its folder, after one event and so after two attempts."""

    def __init__(self, row, job, reference_folder):
        self.row = row
        self.job = job
        self.verdict = job.verdict
        self.console = read_console(job)
        self.promise = json.loads((job.folder / ".promise").read_text())
        self.records = read_records(job.folder)
        self.reference = read_records(reference_folder)
        self.reference_steps = _read_steps(self.reference, 1)

        assert len(list(job.folder.glob("runs/*/verdict.json"))) == 1, "the job began another run"
        assert (self.verdict["state"], self.verdict["attempt"]) == ("SUCCEEDED", 2)

        later_steps = _read_steps(self.records, 2)
        assert later_steps, "the second attempt took no step"
        self.resumed_step = later_steps[0].number - 1
        # The steps that the final weights have come from.
        self.steps = _read_steps(self.records, 1)[: self.resumed_step] + later_steps

    def log_lines(self):
        return [line for attempt, rank in self.records for line in self.job.log_lines(attempt, rank)]


def read_console(job):
    return "\n".join(path.read_text(errors="replace") for path in sorted(job.folder.glob("launch-*.out")))


def check_setup(outcome):
    """The job was what its row says."""
    row = outcome.row
    ends = [record.lines[-1] for (attempt, _), record in outcome.records.items() if attempt == 2]
    assert [(end["sharding"], end["device"]) for end in ends] == [(row.sharding, "cuda")] * row.final_ranks
    assert len(outcome.verdict["attempts"][0]["nodes"]) == row.nodes


def check_weights(outcome):
    """Each rank ends with the shard that it has under torchrun, bit for bit. Another size sums in another order."""
    if outcome.row.event != "resize":
        for rank in (0, 1):
            assert outcome.records[2, rank].values("weights") == outcome.reference[1, rank].values("weights")


def check_samples(outcome):
    """On another size, each sample is still trained once per epoch, apart from less than a batch of padding."""
    batches = _batches(outcome.steps)
    reference_batches = _batches(outcome.reference_steps)
    if outcome.row.event != "resize":
        assert batches == reference_batches
        return

    counts = Counter(sample for batch in batches for sample in batch)
    reference_counts = Counter(sample for batch in reference_batches for sample in batch)
    if _splits_its_stream(outcome.row):
        _check_stated_loss(outcome, counts, reference_counts)
        return
    assert not reference_counts - counts, "samples were omitted"
    assert (counts - reference_counts).total() < len(batches[-1]), "samples were repeated"


def _splits_its_stream(row):
    return (row.loop, row.data) == ("lightning", "stream")


def _check_stated_loss(outcome, counts, reference_counts):
    """A stream that the script itself shards by rank cannot be dealt out again.

    The verdict must then say how many samples the interrupted epoch may repeat and omit, which is no more than it had
    trained. The logged ids must stay within that number, the epoch must keep its length, and the next must be whole.
    """
    risks = " ".join(risk["what"] for risk in outcome.verdict["resume_risks"])
    stated = re.search(r"may repeat up to (\d+) samples and omit as many", risks)
    assert stated, risks

    samples = [sample for step in outcome.steps for sample in step.samples]
    epoch_size = len(reference_counts)
    assert int(stated[1]) <= outcome.resumed_step * len(outcome.steps[0].samples) % epoch_size
    assert (reference_counts - counts).total() <= int(stated[1])
    assert (counts - reference_counts).total() <= int(stated[1])
    assert 0 <= counts.total() - reference_counts.total() < len(outcome.steps[-1].samples)
    assert sorted(samples[-epoch_size:]) == sorted(reference_counts)


def check_rates(outcome):
    """With another global batch, the rate after so many samples is torchrun's, within less than one step."""
    rates = [step.rate for step in outcome.steps]
    reference_rates = [step.rate for step in outcome.reference_steps]
    old_batch = len(outcome.steps[0].samples)
    new_batch = len(outcome.steps[-1].samples)
    if new_batch == old_batch:
        assert rates == reference_rates
        return

    decline_per_sample = (reference_rates[0] - reference_rates[1]) / old_batch  # the schedule is a straight line
    trained_samples = 0
    for step in outcome.steps:
        right_rate = reference_rates[0] - decline_per_sample * trained_samples
        error_in_samples = round(abs(step.rate - right_rate) / decline_per_sample)
        assert error_in_samples < new_batch, rates
        trained_samples += len(step.samples)


def check_source(outcome):
    """The job lost no more than it had to, and no more than zrun had promised."""
    row = outcome.row
    needs_mirror = row.source == "snapshot" and row.event in ("node", "resize")
    if row.source == "preemption":
        assert outcome.resumed_step == outcome.records[1, 0].values("completed")[-1] >= EVENT_STEP
    elif row.source == "snapshot":
        tier = "peer" if needs_mirror else "memory"
        if (row.start, row.event) == ("slurm", "node"):
            tier = "disk"  # the other node writes the snapshot before the job is requeued
        assert outcome.verdict["attempts"][1]["resumed_from"]["tier"] == tier
    else:
        assert outcome.resumed_step % save_steps(row) == 0

    if needs_mirror:  # the promised snapshot may still have been on its way to the other node
        assert outcome.resumed_step > 0
    else:
        assert outcome.resumed_step >= outcome.promise["step"] > 0


def check_reported_step(outcome):
    attempt = outcome.verdict["attempts"][1]
    assert (attempt["resumed_step"], attempt["first_step"]) == (outcome.resumed_step, outcome.resumed_step + 1)
    assert not attempt["lost_work"]
    assert set(re.findall(r"attempt 2 resumed at step (\d+)", outcome.console)) == {str(outcome.resumed_step)}


def check_blame(outcome):
    """Rank 1 is blamed for its kill or hang, and no rank for any other event."""
    row = outcome.row
    incidents = [incident for incident in outcome.verdict["incidents"] if not incident["suspicion"]]
    causes = [(incident["class"], incident["rank"]) for incident in incidents]
    if row.event == "kill":
        assert causes == [("crash", 1)]
        assert (incidents[0]["step"], incidents[0]["signal"]) == (EVENT_STEP, "SIGKILL")
    elif row.event == "hang":
        assert causes == [("hang", 1)]
        assert incidents[0]["step"] == EVENT_STEP
        assert incidents[0]["where"].startswith("witness.py:")
    elif row.is_preempted:
        assert {fault_class for fault_class, _ in causes} <= {"preemption"}
        assert outcome.verdict["attempts"][0]["outcome"] == "preempted"
    else:
        assert causes == [("node", None)]


def check_logged_steps(outcome):
    lines = _step_lines(outcome)
    assert len(lines) >= len(outcome.steps)
    assert [line for line in lines if line["msg"] != f"training step {line['step']}"] == []


def check_batch_ids(outcome):
    assert [line["step"] for line in _step_lines(outcome) if not line["batch"]] == []


def _step_lines(outcome):
    lines = [line for line in outcome.log_lines() if line["msg"].startswith("training step ")]
    if outcome.row.loop == "dcp":  # until its first update, nothing tells a plain loop from its set-up
        first_lines = [(1, "training step 1"), (2, f"training step {outcome.resumed_step + 1}")]
        return [line for line in lines if (line["attempt"], line["msg"]) not in first_lines]
    return lines


def check_verified(outcome):
    """Every row restores its weights and its optimizer, and zrun must have checked both."""
    results = outcome.verdict["attempts"][1]["resume_checks"]
    assert (results.get("weights"), results.get("optimizer")) == (True, True), results


def check_complaints(outcome):
    lines = outcome.console.splitlines()
    lines += [line["msg"] for line in outcome.log_lines()]
    lines += [f"resume risk [{risk['code']}]: {risk['what']}" for risk in outcome.verdict["resume_risks"]]

    complaints = {line for line in lines if COMPLAINT.search(line)}
    if outcome.row.event != "resize" and _batches(outcome.steps) != _batches(outcome.reference_steps):
        reports = {line for line in complaints if "[batch-differs]" in line}
        assert reports, "the batches differ from torchrun's, and zrun has not said so"
        complaints -= reports

    for text in _right_complaints(outcome.row):
        complaints = {line for line in complaints if text not in line}
    assert not complaints, "\n".join(sorted(complaints))


def _right_complaints(row):
    """Parts of the warnings and risks that are true of this row."""
    if row.event == "resize" and row.loop in ("trainer", "lightning"):
        complaints = ["the RNG states belong to the 2 ranks that saved them", "are used: the loss since the last log"]
        if _splits_its_stream(row):
            complaints.append("[inexact-resume]: the data cannot be dealt out again")
        return complaints
    if (row.loop, row.source) == ("lightning", "regular"):
        return ["[inexact-resume]: Lightning's checkpoint lacks"]
    return []


CHECKS = (
    check_setup,
    check_weights,
    check_samples,
    check_rates,
    check_source,
    check_reported_step,
    check_blame,
    check_logged_steps,
    check_batch_ids,
    check_verified,
    check_complaints,
)
