"""A story: a script in scripts/, and what happens to its job."""

from dataclasses import dataclass

from tests.stories.events import Bug, Event, KillOwn, StandbysReady

FRAMEWORKS = ("trainer", "lightning")
SCRIPTS = (*FRAMEWORKS, "loop", "session")
CAPTURED = ("captured_epochs", "captured_while", "captured_accelerate")
HAVE_SNAPSHOTS = (*FRAMEWORKS, *CAPTURED, "unsaved", "fsdp", "session", "session_fsdp")


@dataclass(frozen=True)
class Story:
    script: str
    events: tuple[Event, ...] = ()
    nodes: int = 1
    """The job always has two ranks. Two nodes are two commands on this machine, with a shared folder."""
    shared: bool = True
    """Otherwise the second node has its own run directories, output directory and home."""
    null_gpu: bool = False

    @property
    def settings(self):
        """The job's fields. The witness is no part of a captured loop, and must not be restored with it."""
        of_events = {setting for event in self.events for setting in event.settings}
        if self.script == "lightning" and StandbysReady() in self.events:
            # Unpaced imports slow the first snapshots, which then use up their share of the time. Whether a restart
            # gets a snapshot or Lightning's inexact checkpoint would depend on the machine's load.
            of_events.add("checkpoint.memory_every=10 steps")
        of_script = {"checkpoint.capture_loop=true", "checkpoint.transient=[witness.*, tests.*]"}
        return sorted(of_events | of_script if self.script in CAPTURED else of_events)

    @property
    def expected(self):
        """Patterns for the warnings and risks that are right in this story."""
        if self.script == "fsdp" and not self.shared:
            return [r"cannot write checkpoints of sharded state.*checkpoint\.dir"]
        if self.script in CAPTURED and any(isinstance(event, Bug) for event in self.events):
            return [r"train\.py was edited, but the resume gives all variables"]
        expected = []
        if self.script == "lightning" and any(event.loses_snapshots for event in self.events):
            expected.append(r"\[inexact-resume\]: Lightning's checkpoint")
        pairs = [{event.process, event.together_with} for event in self.events if isinstance(event, KillOwn)]
        if {"agent", "keeper"} in pairs:  # the ranks train on without the keeper's memory until a new agent ends them
            expected.append(r"no snapshot could be taken in memory.*/proc/\d+/fd/")
        return expected

    @property
    def lossless(self):
        """The kinds of fault after which no completed step may be repeated."""
        return (
            {"preempt"}
            if self.script in (*FRAMEWORKS, "unsaved", "fsdp", "adapter", "session", "session_fsdp")
            else set()
        )
