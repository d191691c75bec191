"""Fails each file operation of an attempt in turn, lets the storage work again, resumes, and checks what is left."""

import re
import shutil
from collections import Counter
from dataclasses import dataclass, replace
from itertools import groupby

from tests.storage_faults.attempts import NO_FAULT, SAVE_EVERY, Job, Plan, Point

from zrun.core.states import REQUESTED
from zrun.integrations.hf.checkpoints import find_defect

_LAST_STEP = 9
_TRIES_IN_A_RACE = 60
_COMMIT = re.compile(r"(?:run/checkpoints/step|out/checkpoint)-(\d+)")
_MANIFEST_IN_PLACE = re.compile(r"run/checkpoints/step-(\d+)\.attempt-\d+/manifest\.json")
_RANDOM_NAME = re.compile(r"(?<=\.)[0-9a-f]{6,}|(?<=/\.tmp)\w{6}|(?<=displaced-\d-)\w{6}")
_VARYING = re.compile(
    rb"""
    [0-9a-f]{16,} | \d{4}-\d\d-\d\dT[\d:.]+ | \d+\.\d{5,}   # digests and times
    | "expendable_steps":\ \d+                              # it follows from the pace
    | zrun-position-\w+
    """,
    re.VERBOSE,
)
_EFFECTS = {"eio": "rcs", "enospc": "s", "kill": "cs"}
"""A full disk or a kill at a read leaves the same as at the next write, so those are no points."""
_SAYS_FULL = re.compile(r"disk full|is full|been full|no space", re.IGNORECASE)
_SAYS_DAMAGED = re.compile(r"truncated|corrupt|(?<!/)damaged|unusable|is missing|skipped")
_SAYS_UNPROTECTED = re.compile(r"takes no snapshots|writes no timed")
_SAYS_DISABLED = re.compile(r"was disabled|is off")
_ENDS_JOB = {"checkpoint-unusable", "checkpoint-mismatch", "resume-risk"}
_GAVE_WAY = "zrun has deleted its own checkpoint"


@dataclass(frozen=True)
class Scenario:
    """After the `earlier` attempts, the storage fails in the `swept` one, on the last rank."""

    loop: str
    earlier: tuple[Plan, ...]
    swept: Plan
    ranks: int = 1
    first_path: str = ""
    """The points begin at the first path with this prefix, because another scenario has those before it."""
    bucket: str = ""


_SESSION = Scenario("session", (Plan(dies_in=3),), Plan(preempted_after=5))
_TRAINER = Scenario("trainer", (Plan(preempted_after=1), Plan(dies_in=3)), Plan(preempted_after=5))
_REFUSING = Plan(refuses_output=True)
SCENARIOS = {
    # A resume, a timed save, a preemption's save and pruning. Trainer adds an extra save, which replaces an older one.
    "session": _SESSION,
    "session-two-ranks": replace(_SESSION, ranks=2),
    "trainer": _TRAINER,
    "trainer-two-ranks": replace(_TRAINER, ranks=2),
    "session-mountpoint": replace(_SESSION, bucket="mountpoint"),
    "trainer-gcsfuse": replace(_TRAINER, bucket="gcsfuse", first_path="out/checkpoint-5"),
    # Trainer's own save, while zrun's checkpoint is the only one.
    "trainer-save": Scenario(
        "trainer", (Plan(dies_in=3),), Plan(saves_after=3, dies_in=4), first_path="out/checkpoint-3"
    ),
    # The output folder is renamed and put back, and the resume needs Trainer's checkpoint in it.
    "trainer-rename": Scenario(
        "trainer", (replace(_REFUSING, saves_after=1, dies_in=2), _REFUSING), replace(_REFUSING, dies_in=3)
    ),
}


def committed_steps(attempt):
    """What the storage and the script have seen, whatever zrun has reported."""
    steps = {record["saved"] for record in attempt.records[0] if "saved" in record}
    for operation in attempt.operations[0]:
        match = _COMMIT.fullmatch(operation.path)
        if match and operation.function.startswith("rename") and operation.outcome == "ok":
            steps.add(int(match[1]))
    return steps | _committed_in_place(attempt)


def _committed_in_place(attempt):
    """zrun withdraws a manifest that it could not make durable, and reports a failed save."""
    steps = set()
    for operation in attempt.operations[0]:
        match = _MANIFEST_IN_PLACE.fullmatch(operation.path)
        if match and operation.function in {"rename", "write"} and operation.outcome == "ok":
            steps.add(int(match[1]))
    return steps - {event["step"] for event in attempt.events_of("save-failed")}


class Sweep:
    """Runs the earlier attempts once, and returns to a copy of their files for each point."""

    def __init__(self, prepared, folder, scenario):
        self.scenario = scenario
        undisturbed = Job(prepared, folder / "reference", scenario.loop, scenario.ranks)
        self.reference = undisturbed.attempt(Plan(dies_in=_LAST_STEP + 1), under_zrun=scenario.loop == "session")
        assert len(self.reference.weights()) == _LAST_STEP, self.reference.output

        self.job = Job(prepared, folder / "job", scenario.loop, scenario.ranks, scenario.bucket)
        self.start = max(set().union(*(committed_steps(self.job.attempt(plan)) for plan in scenario.earlier)))
        self.cause = self.job.cause
        self.users_files = self._add_users_files()
        self.copy = shutil.copytree(self.job.storage, folder / "copy")

        self.missed = []
        self._resumed_well = set()
        """Most faults leave the same files as another one has, and those need no second resume."""
        self.operations = self._run(NO_FAULT).operations[-1]
        # The C functions that Python calls depend on its build, and one that is not wrapped would never fail.
        assert {"open64", "opendir", "stat64", "lstat64"} <= {operation.function for operation in self.operations}
        assert not (problem := self.check(NO_FAULT)), problem

    def _add_users_files(self):
        output = self.job.storage / "out"
        files = [output / "notes.txt", self.job.checkpoints / "notes.txt"]
        for path in files:
            path.parent.mkdir(exist_ok=True)
            path.write_text("mine")
        for plan in self.scenario.earlier:
            files += output.glob(f"checkpoint-{plan.saves_after}/*")
        return {path: path.read_bytes() for path in files}

    def points(self):
        """Of equal calls in a row, as for the blocks of one file, only the first is a point, and the last write."""
        calls = Counter()
        points = []
        for operation, row in groupby(self.operations):
            path = _as_pattern(operation.path)
            numbers = {calls[operation.function, path] + 1}
            calls[operation.function, path] += len(list(row))
            if operation.effect != "r":
                numbers.add(calls[operation.function, path])
            if _resolves_links(operation) or not (points or path.startswith(self.scenario.first_path)):
                continue
            for fault, effects in _EFFECTS.items():
                if operation.effect in effects:
                    rank = self.scenario.ranks - 1
                    points += [Point(fault, operation.function, path, number, rank) for number in sorted(numbers)]
        return points

    def _describe_storage(self):
        """Return all names and contents, without what differs from run to run."""
        entries = []
        for path in self.job.storage.rglob("*"):
            content = _VARYING.sub(b"", path.read_bytes()) if path.is_file() else b""
            entries.append((_as_pattern(str(path)), hash(content)))
        return tuple(sorted(entries))

    def _run(self, point):
        shutil.rmtree(self.job.storage)
        shutil.copytree(self.copy, self.job.storage)
        self.job.number = len(self.scenario.earlier)
        self.job.cause = self.cause
        return self.job.attempt(self.scenario.swept, point)

    def _run_until_hit(self, point):
        """Ranks race to create and rename the folders that they share, so some calls occur in only some runs."""
        for _ in range(_TRIES_IN_A_RACE if self.scenario.ranks > 1 else 1):
            attempt = self._run(point)
            if point == NO_FAULT or any(operation.outcome != "ok" for operation in attempt.operations[-1]):
                return attempt
        self.missed.append(point)
        return attempt

    def _resume(self, committed):
        """Train past the next timed save, even if the step after `committed` turns out to be saved."""
        last = (committed + 1) // SAVE_EVERY * SAVE_EVERY + SAVE_EVERY
        plan = Plan(dies_in=last + 1, refuses_output=self.scenario.swept.refuses_output)
        for _ in range(4):
            attempt = self.job.attempt(plan)
            if attempt.weights() or not plan.refuses_output:
                break
        return attempt, last

    def check(self, point):
        """Return a description of what went wrong, or ""."""
        failing = self._run_until_hit(point)
        problems = list(self._check_failing(failing, point))

        if failing.was_refused and "zrun: renamed" in failing.output:
            # The fault has hit the script's own set-up, so zrun gives the rename up, and the user has to resume.
            self.job.cause = REQUESTED

        committed = max({self.start} | committed_steps(failing))
        outcome = (committed, self.job.cause, self._describe_storage())
        if not problems and outcome in self._resumed_well:
            return ""

        resumed, last = self._resume(committed)
        if point.fault == "enospc" and self.scenario.swept.saves_after and _GAVE_WAY in failing.output:
            committed = 0  # as the manual says, the cache gives way to the script's own save
        problems += self._check_resumed(resumed, committed, last)
        if problems:
            return f"{point}: {'; '.join(problems)}\n{failing.output}--- then\n{resumed.output}"
        self._resumed_well.add(outcome)
        return ""

    def _check_failing(self, attempt, point):
        if point in self.missed:
            yield "the fault was not injected"
        yield from self._check_steps(attempt, self.start)

        said = _said_by_zrun(attempt)
        if point.fault != "enospc" and _SAYS_FULL.search(said):
            yield "zrun says that the disk is full"
        if _SAYS_DAMAGED.search(said):
            yield "zrun says that a checkpoint is damaged"
        if point.fault == "eio" and _SAYS_UNPROTECTED.search(said):
            yield "one error has switched zrun's saving off"
        for event in attempt.events_of("checkpoint"):
            if event["step"] not in committed_steps(attempt):
                yield f"zrun reports step {event['step']}, which is not committed"
        for name in re.findall(r"zrun: deleted (\S+):", said):
            if (self.job.storage / name).exists():
                yield f"zrun says that it has deleted {name}"
        for error in attempt.errors:
            if point.fault != "enospc" and error.get("code") in _ENDS_JOB:
                yield f"the job would not be restarted after {error['code']}"

    def _check_resumed(self, attempt, committed, last):
        yield from self._check_steps(attempt, committed)
        said = _said_by_zrun(attempt)
        if last not in committed_steps(attempt) or _SAYS_UNPROTECTED.search(said) or _SAYS_DISABLED.search(said):
            yield "the resumed job is not protected"
        if self.scenario.bucket:
            for folder in self.job.storage.glob("out/checkpoint-*"):
                if defect := find_defect(folder, self.scenario.ranks):
                    yield f"a part of {folder.name} is left: {defect}"
        for path, content in self.users_files.items():
            if not path.exists() or path.read_bytes() != content:
                yield f"the user's {path.name} is lost"

    def _check_steps(self, attempt, committed):
        for rank in range(self.scenario.ranks):
            weights = attempt.weights(rank)
            if weights and min(weights) <= committed:
                yield f"step {committed} was committed, but the job continues with step {min(weights)}"
            if not weights.items() <= self.reference.weights(rank).items():
                yield f"rank {rank} has wrong weights"


def _said_by_zrun(attempt):
    return "\n".join(line for line in attempt.output.splitlines() if "zrun: " in line or "zrun.core.errors" in line)


def _as_pattern(path):
    return _RANDOM_NAME.sub(lambda match: "?" * len(match[0]), path)


def _resolves_links(operation):
    """`realpath` asks this of every parent of a path, and takes an error for "no link"."""
    is_parent = operation.path in {"run", "run/checkpoints", "run/checkpoints/.zrun", "run/audit", "run/node-0"}
    return operation.function.startswith("lstat") and is_parent
