"""The rule that zrun never drops the only copy of a training. It is checked after every story."""

from tests.stories.run import LAST_STEP, own_checkpoints
from tests.stories.story import HAVE_SNAPSHOTS


def check_only_copy(story, run, reference):
    check_nothing_deleted_early(story, run)
    if story.script in HAVE_SNAPSHOTS:
        for failure in run.failures:
            check_failure(run, failure, reference)


def check_nothing_deleted_early(story, run):
    """The script has listed zrun's checkpoints at every step and at its end. The newest never gets older."""
    listings = [steps for attempt, rank in sorted(run.records) for steps in run.records[attempt, rank].values("disk")]
    newest = [max(steps, default=0) for steps in listings]
    if LAST_STEP in own_checkpoints(run.job.folder):  # this one replaces zrun's as the training ends
        newest = newest[:-1]
    assert newest == sorted(newest), "a checkpoint was deleted before a newer one was on disk"
    if not story.script.startswith("session") and not run.requested:
        assert list(run.job.run_dir.glob("checkpoints/step-*")) == [], "zrun's checkpoint outlived the job's success"


def check_failure(run, failure, reference):
    """What was on disk when the job had failed, what the verdict said of it, and where the next command began."""
    on_disk = max(failure.zrun_steps | failure.own_steps, default=0)
    assert on_disk >= failure.least_step, "the job has failed without its newest state on disk"
    assert f"  saved     step {on_disk}, " in failure.output
    resume = f"--resume={run.job.run_dir.name}"
    assert f"{resume} right after `zrun`" in failure.output or f"`zrun {resume} " in failure.output
    trained = run.records[failure.attempt + 1, 0].values("completed")
    assert trained[:1] == ([on_disk + 1] if on_disk < LAST_STEP else [])
    if LAST_STEP in failure.zrun_steps:
        assert failure.exported == {part: reference[part] for part in ("weights", "buffers")}
    assert (failure.exported is not None) == (on_disk in failure.zrun_steps)
