"""The checks that follow every story. The truth is the script's own record and a run under plain torchrun."""

import json
import re
import tempfile
from collections import defaultdict
from pathlib import Path

from tests.stories.events import Snapshots
from tests.stories.only_copy import check_only_copy
from tests.stories.promises import check_promises
from tests.stories.run import RANKS, read_records
from tests.stories.story import CAPTURED
from tests.stories.user_checkpoints import check_user_checkpoints
from tests.support.stamps import find_unstamped

COMPLAINT = re.compile(
    r"zrun: warning: |resume risk \[|was disabled| is off because| is incomplete because|checkpoint skipped"
    r"|left behind|the save of step \d+ failed|internal error"
)
CLASSES = {"kill": "crash", "raise": "crash", "hang": "hang", "bug": "crash", "outage": "outage"}
UNREPORTED = 10
"""The steps that may pass between a killed agent's last report and the end of its ranks, at most one second's."""


def check(story, run, reference_folder):
    """`reference_folder` is where the script has run under torchrun."""
    references = {rank: record.lines[-1] for (_, rank), record in read_records(reference_folder).items()}
    check_nothing_left(run)
    check_weights(run, references)
    check_resume_steps(story, run)
    check_promises(run, lambda attempt: _resumed_at(run, attempt))
    check_incidents(story, run)
    check_nothing_repeated(run, story.lossless)
    check_nodes(run)
    check_stops(story, run)
    if any(isinstance(event, Snapshots) for event in story.events):
        assert run.job.verdict["attempts"][1]["resumed_from"]["tier"] == "memory"
    check_only_copy(story, run, references[0])
    check_user_checkpoints(story, run, reference_folder)
    check_watched(run)
    assert find_unstamped(run.job.run_dir) == []
    check_complaints(run, story.expected)


def _steps(run, attempt, name):
    return [step for (number, _), record in run.records.items() if number == attempt for step in record.values(name)]


def _resumed_at(run, attempt):
    """The steps that an attempt took as done, or None if it never trained."""
    completed = _steps(run, attempt, "completed")
    unfinished = {fault.step for fault in run.faults if fault.attempt == attempt and fault.kind == "bug"}
    return min(completed) - 1 if set(completed) - unfinished else None


def _start_is_unknown(story, run, attempt):
    """zrun has seen the loop read no checkpoint. It might have read one unseen, so zrun must not claim step 0."""
    return story.script == "loop" and _resumed_at(run, attempt) == 0


def _reached(run, attempt):
    """The last step that an attempt completed. A signal may fall between an update and the record of it."""
    done = max(_steps(run, attempt, "completed"), default=0)
    kinds = [fault.kind for fault in run.faults if fault.attempt == attempt and fault.step is None]
    if any(fault.attempt == attempt and fault.kind == "bug" and fault.step for fault in run.faults):
        return {done, done - 1}  # a step whose evaluation has failed may count as unfinished
    if not done or not kinds:
        return {done}
    if kinds[0] == "unwatched":
        return set(range(done + 2))
    return set(range(done - (UNREPORTED if kinds[0] in ("agent", "keeper") else 1), done + 2))


def check_nothing_left(run):
    assert run.job.processes() == []
    name = run.job.run_dir.name
    assert [*Path("/dev/shm").glob(f"zrun-*{name}*"), *Path(tempfile.gettempdir()).glob(f"zrun-*{name}*")] == []


def check_weights(run, references):
    """Each rank ends like the same rank under torchrun. The ranks' buffers differ by their last batch."""
    verdict = run.job.verdict
    assert len(list(run.job.folder.glob("runs/*/verdict.json"))) == 1, "the same command began another run"
    assert (verdict["state"], verdict["attempt"]) == ("SUCCEEDED", len(run.faults) + 1)
    for rank in RANKS:
        reference = references[rank]
        last = run.records[verdict["attempt"], rank].lines[-1]
        assert last["device"] == reference["device"]
        right = [reference]
        if _resumed_at(run, verdict["attempt"]) is None:
            right.append(references[0])  # Session stores the buffers that DDP broadcasts once, and no step has followed
        if last not in right:
            assert verdict["resume_risks"], "the weights differ from torchrun's, and zrun has not said so"
            assert "resume risk [" in run.console


def check_resume_steps(story, run):
    for attempt in run.job.verdict["attempts"][1:]:
        if (truth := _resumed_at(run, attempt["attempt"])) is not None:
            known = None if _start_is_unknown(story, run, attempt["attempt"]) else truth
            assert (attempt["resumed_step"], attempt["first_step"]) == (known, truth + 1), attempt
            assert attempt["resume_verified"] is not False
    for attempt, last in re.findall(r"attempt (\d+): \w+, (?:(?:steps \d+-|step )(\d+)|no step)", run.console):
        assert int(last or 0) in _reached(run, int(attempt)), f"attempt {attempt} did not end after step {last}"
    printed = re.findall(r"attempt (\d+)(?: resumed at|: .*, from) step (\d+)", run.console)
    printed += [
        (attempt, int(first) - 1) for attempt, first in re.findall(r"attempt (\d+) began at step (\d+)", run.console)
    ]
    assert bool(printed) == bool(run.faults)
    resumed = {fault.attempt + 1 for fault in run.faults if _resumed_at(run, fault.attempt + 1) is not None}
    assert resumed <= {int(attempt) for attempt, _ in printed}, "the console does not say where an attempt began"
    for attempt, step in printed:
        assert _resumed_at(run, int(attempt)) in (int(step), None), f"attempt {attempt} did not resume at {step}"


def check_incidents(story, run):
    incidents = [incident for incident in run.job.verdict["incidents"] if not incident["suspicion"]]
    faults = {fault.attempt: fault for fault in run.faults}
    blamed = [
        (incident["attempt"], incident["rank"], incident["class"])
        for incident in incidents
        if incident["rank"] is not None
    ]
    blameworthy = [fault for fault in run.faults if fault.rank is not None]
    expected = [(fault.attempt, fault.rank, CLASSES[fault.kind]) for fault in blameworthy]
    assert blamed == expected
    named = re.findall(r"RECOVERING: .*?\brank (\d+)", run.console)
    fatal = {failure.attempt for failure in run.failures}
    assert set(map(int, named)) == {fault.rank for fault in run.faults if fault.attempt not in fatal} - {None}
    for incident in incidents:
        fault = faults[incident["attempt"]]
        if fault.step is not None:
            assert incident["step"] == fault.step, incident
            assert incident["batch"], incident
        if fault.kind in ("raise", "hang", "bug"):
            file, line = incident["where"].split()[0].split(":")
            source = (run.job.folder / file).read_text().splitlines()[int(line) - 1]
            assert {"raise": "raise ValueError", "hang": "time.sleep(3600)", "bug": "raise KeyError"}[
                fault.kind
            ] in source
        if fault.rank is not None:
            causes = {"kill": ("SIGKILL", None), "raise": (None, "ValueError"), "hang": (None, None)}
            causes |= {"bug": (None, "KeyError"), "outage": (None, "urllib.error.HTTPError")}
            assert (incident["signal"], incident["exception"]) == causes[fault.kind]
        if fault.attempt not in fatal:  # `check_only_copy` sees to the others
            check_lost_steps(story, run, fault, incident["steps_lost"])


def check_lost_steps(story, run, fault, lost):
    """If a recovery fails too, the incident that ends it counts the steps of both."""
    resumed = _resumed_at(run, fault.attempt + 1)
    if resumed is None or fault.kind == "loss" or _start_is_unknown(story, run, fault.attempt + 1):
        assert lost is None, f"zrun cannot know the steps that {fault} cost"
        return
    trained = max(attempt for attempt in range(fault.attempt + 1) if _resumed_at(run, attempt) is not None)
    assert lost in {max(0, step - resumed) for step in _reached(run, trained)}, f"{fault} did not cost {lost} steps"


def check_nothing_repeated(run, kinds):
    for fault in run.faults:
        if fault.kind in kinds and (fault.step or fault.rank is None):
            resumed = _resumed_at(run, fault.attempt + 1)
            assert resumed in (max(_steps(run, fault.attempt, "completed")), None), f"{fault} cost steps"


def check_nodes(run):
    """A lost node alone is blamed, and the others keep their snapshots. A preemption of all is no survived fault."""
    verdict = run.job.verdict
    for fault in (fault for fault in run.faults if fault.kind == "node"):
        (incident,) = [
            entry for entry in verdict["incidents"] if entry["attempt"] == fault.attempt and not entry["suspicion"]
        ]
        assert re.fullmatch(rf"node {fault.node}-[^ ,]+ was lost", incident["headline"]), incident
        assert verdict["attempts"][fault.attempt]["resumed_from"]["tier"] == "peer"
    assert not re.search(r"survived .*preemption|meanwhile$", run.console, re.MULTILINE)
    if not run.shared:
        assert json.loads(run.on(1).zrun("status", "--json").stdout)["state"] == "SUCCEEDED"


def check_stops(story, run):
    """After a preemption, the user can go on without zrun, or the verdict names the last save and the lost steps."""
    for attempt, (reason, own_steps) in run.stops.items():
        last = max(_steps(run, attempt, "completed"))
        if story.script == "loop" and not own_steps:
            assert "zrun saved no checkpoint of its own" in reason
        elif story.script == "loop":
            saved, lost = map(int, re.search(r"is of step (\d+); steps lost since then: (\d+)", reason).groups())
            assert {saved} == own_steps
            assert saved + lost in _reached(run, attempt)
        elif story.script in CAPTURED:  # it trains three more steps, which the resume compares
            saved = int(re.search(r"stopped after step (\d+) and saved it", reason)[1])
            assert _resumed_at(run, attempt + 1) == saved >= last - 3
            assert saved >= max(own_steps, default=0)
        elif story.script in ("trainer", "lightning", "adapter"):
            assert f"stopped after step {last} and saved it" in reason
            assert last in own_steps


def check_watched(run):
    """Every attempt shows its phase in the status, and its steps and batches in the logs."""
    trained = {attempt for (attempt, _), record in run.records.items() if record.values("completed")}
    assert set(run.watched) == trained - run.unwatched
    for attempt, ranks in run.watched.items():
        assert [(rank["phase"], rank["state"]) for rank in ranks] == [("step", "alive")] * 2, f"attempt {attempt}"
    launchers = re.findall(r'"attempt": (\d+), .*"launcher": "(\w+)', (run.job.run_dir / "agent.log").read_text())
    assert {(str(attempt), "standbys") for attempt in run.from_standbys} <= set(launchers)
    cut_short = {fault.attempt for fault in run.faults if fault.kind in ("loss", "node", "unwatched")}
    ids = defaultdict(set)
    for (attempt, rank), record in run.records.items():
        logged = []
        for line in run.log_lines(attempt, rank):
            if match := re.search(r"trained step (\d+) on (.*)", line["msg"]):
                assert line["step"] == int(match[1]), line
                assert line["batch"], line
                ids[rank, line["step"], match[2]].add(line["batch"])
                logged.append(line["step"])
        completed = record.values("completed")
        assert logged == completed[: len(logged)]
        assert len(logged) >= len(completed) - 1 or attempt in cut_short, f"attempt {attempt} lacks log lines"
    assert [key for key, batches in ids.items() if len(batches) > 1] == [], "a repeated batch got another id"


def check_complaints(run, expected):
    logged = [line["msg"] for attempt, rank in run.records for line in run.log_lines(attempt, rank)]
    risks = [f"resume risk [{risk['code']}]: {risk['what']}" for risk in run.job.verdict["resume_risks"]]
    complaints = {line for line in (*run.console.splitlines(), *logged, *risks) if COMPLAINT.search(line)}
    assert [line for line in complaints if not any(re.search(pattern, line) for pattern in expected)] == []
