"""Moves a one-node job of a standing cluster off a node whose agent shuts down, but only to a node that sees its files.

Nothing has shown so far that such a job's files are on shared storage. Another node may even have an unrelated file at
the path of its newest save. So the nodes compare *stamps*, which identify a file's version and are empty without one:

1. `begin` notes the departure, while the ranks save and stop as for any graceful restart.
2. The *handover*: the old agent stays until its snapshot is on disk, and it has reported its stamps.
3. Each node that the scheduler offers reports its own, and `find_obstacle` keeps the job off those that lack a file.
4. The relocation ends when an attempt has started, there or on the old node, or when the job is resumed after its end.

coordinator/nodes/file_checks.py asks the agents, and journals their answers as `FilesSeen`.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.core.run_dir import RunFolder
from zrun.core.states import FaultClass
from zrun.core.storage.path import parse_location
from zrun.decisions.events import FilesSeen
from zrun.decisions.job import persist
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.placement import WORKLOAD
from zrun.decisions.job.recovery.restart_policy import forbids_restarts
from zrun.decisions.job.recovery.resume_point import find_state
from zrun.decisions.job.state import Job, Member, Relocation
from zrun.decisions.transitions import TRAINING, Stage
from zrun.spec.job import JobSpec

_CONTINUING: Final = TRAINING | {Stage.SETTLING, Stage.ENDING, Stage.RENEWING, Stage.RETRYING}
"""The stages of a job that has an attempt, and has not been asked to end."""


@dataclass(frozen=True, slots=True)
class Needs:
    """The paths that a node must see to continue the job."""

    present: tuple[str, ...]
    """These need only exist, apart from the script. A run directory has a unique name, so that includes its saves."""
    identical: tuple[str, ...]
    """The other saves, which must have the old node's stamps."""

    @property
    def paths(self) -> tuple[str, ...]:
        return *self.identical, *self.present


def is_possible(job: Job) -> bool:
    """Return whether the job continues when the only node of its attempt leaves."""
    if not job.shared or job.spec is None or job.latest_attempt is None or job.stage not in _CONTINUING:
        return False
    if len(job.latest_attempt.assignments) > 1:
        return False
    if WORKLOAD in job.spec.placement.labels:  # Kubernetes replaces the pod, and the new one resumes the job
        return False
    return job.spec.restart.policy != "never" and not forbids_restarts(job, FaultClass.PREEMPTION)


def begin(job: Job, node: Member) -> None:
    # If the new node leaves too before its attempt has started, the saves are still those of the first.
    if job.relocation is None:
        job.relocation = Relocation(node.name, node.boot, job.attempt)


def end(job: Job) -> None:
    if job.relocation is not None:
        job.relocation = None
        for node in job.nodes.values():
            node.lacks = ""


def handle_files_seen(job: Job, event: FilesSeen) -> None:
    relocation = job.relocation
    if relocation is None or event.attempt != relocation.attempt:
        return
    if (event.node, event.boot) == (relocation.node, relocation.boot):
        relocation.stamps = event.stamps
    else:
        relocation.answers[event.node] = event


def hold_back_start(context: EventContext) -> bool:
    """Between attempts, return True during the handover. After it, mark the nodes that may not take the job."""
    job = context.job
    if job.relocation is None:
        return False
    if job.is_handing_over:
        persist.write_while_waiting(context)
        work = "writes the newest snapshot to disk" if persist.is_writing(job) else "hands the job over"
        context.set_reason(f"{job.relocation.node} {work} before it shuts down")
        return True

    context.readiness = None
    for node in job.nodes.values():
        node.lacks = find_obstacle(job, node.name, node.boot)
        # The old agent is not asked again if it stays after all, as when its notice is withdrawn.
        is_old_agent = (node.name, node.boot) == (job.relocation.node, job.relocation.boot)
        if not node.lacks and not is_old_agent and _find_answer(job, node.name, node.boot) is None:
            node.lacks = "is looking for the job's files"
    return False


def describe_start(job: Job, nodes: tuple[str, ...]) -> str:
    """Say what an attempt on these nodes has to continue from, or return "" unless the job moves there."""
    if job.relocation is None or nodes == (job.relocation.node,):
        return ""
    saves = _find_saves(job)
    return f"the newest save is {saves[0]}" if saves else "zrun has seen no save, so the job may start over"


def should_ask(job: Job, node: str, boot: str) -> bool:
    """Between attempts, return whether this agent's stamps are awaited, or may yet remove its obstacle."""
    relocation = job.relocation
    if relocation is None:
        return False
    if (node, boot) == (relocation.node, relocation.boot):
        return job.is_handing_over and not persist.is_writing(job)
    if job.is_handing_over:
        return False
    answer = _find_answer(job, node, boot)
    return answer is None or bool(_describe_missing(job, relocation, answer))


def find_obstacle(job: Job, node: str, boot: str) -> str:
    """Return why the job cannot move to this node, in words that follow its name, or "" if nothing is known."""
    relocation = job.relocation
    if relocation is None or job.is_handing_over:
        return ""
    if node != relocation.node and (doubt := _describe_doubt(job, relocation)):
        return doubt
    answer = _find_answer(job, node, boot)
    return "" if answer is None else _describe_missing(job, relocation, answer)


def _find_answer(job: Job, node: str, boot: str) -> FilesSeen | None:
    """Return this agent's stamps, unless the job has come to need other files since."""
    answer = job.relocation.answers.get(node) if job.relocation is not None else None
    if answer is None or answer.boot != boot or not answer.stamps.keys() >= set(find_needs(job).paths):
        return None
    return answer


def _describe_doubt(job: Job, relocation: Relocation) -> str:
    """Say why no other node can show that it has the job's save, or return ""."""
    for path in find_needs(job).identical:
        if not (relocation.stamps or {}).get(path):
            return f"may lack the save {path}, which zrun could not examine on {relocation.node}"
    if _find_saves(job):
        return ""
    has_loaded = any(
        attempt.resumed_step or (attempt.protection is not None and attempt.protection.has_loaded)
        for attempt in job.attempts
    )
    if has_loaded:
        return f"may lack the checkpoint that the script has loaded on {relocation.node}"
    # A script may save in a way that zrun cannot see, as with pickle, and another node would then start over.
    if any(attempt.has_trained or not attempt.were_steps_observable for attempt in job.attempts):
        return f"may lack what the script has saved on {relocation.node}, since zrun has seen no save"
    return ""


def _describe_missing(job: Job, relocation: Relocation, answer: FilesSeen) -> str:
    needs = find_needs(job)
    old_stamps = relocation.stamps or {}
    # The old node must only have what it had. A reboot may have emptied a disk, or a mount may not be back yet.
    is_old_node = answer.node == relocation.node
    # Another version of the script would count as an edit, and fail the job.
    script = _find_script(job.spec) if job.spec is not None else None
    compared = {*needs.identical, str(script)} if old_stamps.get(str(script)) else set(needs.identical)
    for path in needs.paths:
        if not answer.stamps[path] and (old_stamps.get(path) or not is_old_node):
            return f"does not see {path}"
        if not is_old_node and path in compared and answer.stamps[path] != old_stamps.get(path):
            return f"has another {path} than {relocation.node}"
    return ""


def find_needs(job: Job) -> Needs:
    assert job.spec is not None
    assert job.relocation is not None
    run_dir = Path(job.run_dir)
    # An object store is the same for all nodes.
    places = [parse_location(save, Path(job.spec.workdir)) for save in _find_saves(job) if not _is_remote(save)]
    saves = [place for place in places if isinstance(place, Path)]
    own_saves = [save for save in saves if save.is_relative_to(run_dir)]
    # An agent creates a missing run directory, so only the old node's folder in it shows that it is the same one.
    present = [*own_saves, *_find_code(job.spec), RunFolder(run_dir).node(job.relocation.node)]
    return Needs(tuple(map(str, present)), tuple(str(save) for save in saves if save not in own_saves))


def _is_remote(save: str) -> bool:
    return "://" in save and not save.startswith("file://")


def _find_saves(job: Job) -> list[str]:
    """Return the newest saves of zrun and of the script, or else the checkpoint with which the job has begun."""
    state = find_state(job, snapshot_step=None) or job.newest_checkpoint
    saves = [state.path if state is not None else "", job.script_save.save.path if job.script_save else ""]
    if not any(saves):
        saves = [attempt.resumed_from or "" for attempt in job.attempts][-1:]
    if job.resume not in {"auto", "never"}:
        saves.append(job.resume)
    return list(dict.fromkeys(filter(None, saves)))


def _find_code(spec: JobSpec) -> list[Path]:
    """Return the working directory, and the script and the interpreter if the job gives their paths."""
    workdir = Path(spec.workdir)
    paths = [workdir]
    if (script := _find_script(spec)) is not None:
        paths.append(script)
    # The setup commands may be what installs the interpreter.
    if spec.python and "/" in spec.python and not spec.setup:
        paths.append(workdir / spec.python)
    return paths


def _find_script(spec: JobSpec) -> Path | None:
    script = spec.run[0] if spec.run else "-"
    is_found_by_name = script.startswith("-") or (spec.launcher == "exec" and "/" not in script)
    return None if is_found_by_name else Path(spec.workdir) / script
