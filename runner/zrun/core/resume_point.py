"""The terms in which zrun says where a job would continue. decisions/job/recovery/resume_point.py has the rules."""

from zrun.core.compat import StrEnum


class ResumeKind(StrEnum):
    ZRUN = "zrun"
    """zrun's own snapshot or checkpoint."""
    SCRIPT = "script"
    """A checkpoint that the script or its framework has written."""
    START = "start"


class Obstacle(StrEnum):
    """Why a job would begin at step 1, or at a step that zrun cannot promise."""

    NOT_SAVED_YET = "not-saved-yet"
    NO_CHECKPOINT = "no-checkpoint"
    NO_OPTIMIZER = "no-optimizer"
    EXPORT = "export"
    """The script's saves hold no optimizer state."""
    NO_KNOWN_WAY = "no-known-way"
    """The script has a checkpoint, and may load it by itself. zrun cannot make it do so."""
    IGNORED = "ignored"
    """The last restart did not read the script's checkpoint."""
    OLDER = "older"
    """The last restart loaded an older checkpoint than the script's newest, so the job may go back that far again."""
    NOT_ACCEPTED = "not-accepted"
    """The script trains with none of zrun's values for its resume option, so the job fails and keeps the checkpoint."""
    DESTROYED = "destroyed"
    """A fault has destroyed the script's only checkpoint, and the script has not saved since."""
    OBSERVED = "observed"
    """The job runs with --observe, which restores nothing."""
    NEVER = "never"
    """The job sets `checkpoint.resume: never`."""


class SavedWork(StrEnum):
    """What a command that continues an earlier run can count on."""

    CERTAIN = "certain"
    IF_LOADED = "if-loaded"
    """The script has a checkpoint, and zrun cannot tell whether it will load it."""
    IN_LAUNCHES = "in-launches"
    """The run has left the training to its command's launches, which have runs of their own."""
    NONE = "none"
