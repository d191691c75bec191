"""The terms in which evidence.py describes an incident, and by which table.py chooses its advice."""

from dataclasses import dataclass, field
from enum import Enum, auto

from zrun.core.diagnosis.gpu_memory import Filler


class Cause(Enum):
    """What has gone wrong. The first members name a resource that has run out or failed."""

    GPUS = auto()
    GPU_MEMORY = auto()
    HOST_MEMORY = auto()
    SHARED_MEMORY = auto()
    OPEN_FILES = auto()
    MAPPINGS = auto()
    """A process has reached the kernel's limit on memory mappings."""
    LOCKED_MEMORY = auto()
    NETWORK_ADAPTER = auto()
    DISK = auto()
    SETUP = auto()
    OUT_OF_STEP = auto()
    """The ranks have taken different paths."""
    SCRIPT_TIMEOUT = auto()
    """A timeout that the script has set, and that no setting of zrun changes, ended a wait for other ranks."""
    NOT_CONNECTED = auto()
    """The ranks hung where a process group connects, so no timeout would have been long enough."""
    GROUP_ARGUMENTS = auto()
    """They hung there, and some had passed another rank or size than the launcher's."""
    HANG = auto()
    ERROR = auto()
    OWN_ERROR = auto()
    """zrun's own code has raised by mistake."""
    OTHER = auto()


class When(Enum):
    """What the rank was doing."""

    START = auto()
    STEP = auto()
    EVALUATION = auto()
    SAVE = auto()
    UNKNOWN = auto()


class Sign(Enum):
    """A measured detail that narrows the advice. The details of a full GPU are the members of `Filler` instead."""

    REPEATS = auto()
    """Another attempt has ended in the same way, or the error is one that only a bug raises."""
    GOT_FURTHER = auto()
    """The failure repeats, but an earlier attempt has passed the point at which it occurs."""
    ONLY_RESUME_FAILS = auto()
    """Memory has run out before the attempt's first step was over, but an earlier attempt has trained and saved."""
    LEAK = auto()
    """Growth from step to step, or in the loader's workers."""
    GREW_IN_PHASE = auto()
    """Host memory has grown within one phase, such as an evaluation, and not from step to step."""
    STEPS_HAVE_FITTED = auto()
    """The failure came after the warm-up steps, so an ordinary step fits into memory."""
    LARGE_WORKERS = auto()
    """The DataLoader's workers hold a considerable part of the host memory."""
    IN_LOADER = auto()
    IN_TRAINER = auto()
    """The traceback passes through Hugging Face's Trainer."""
    WORKING = auto()
    """A hang repeats or has met the script's timeout, and the rank that the others waited for was at work."""
    UNPROVED = auto()
    """A hang repeats, and a timeout of zrun's has ended it, without a proof such as a deadlock."""
    BAD_SAMPLE = auto()
    """The failure repeats, on a sample that is not known to be training data."""
    NAN_WEIGHTS = auto()
    HAS_SWITCH = auto()
    """A job field turns off the code of zrun's that has raised."""
    NO_INODES = auto()
    FILE_TOO_LARGE = auto()
    REFUSED_BY_DDP = auto()
    """DDP itself has raised, as it does after a step in which a rank left out an all-reduce."""
    SHARDED_MODULE = auto()
    """Ranks wait in a collective of FSDP."""
    ONLY_SIZES_DIFFER = auto()
    """The ranks are at the same place, but pass tensors of different sizes to the collective."""


@dataclass(slots=True)
class Evidence:
    """An incident in these terms: `ERROR`, `STEP` and `{REPEATS}` for a ValueError that has ended two attempts."""

    cause: Cause
    when: When
    signs: set[Sign | Filler] = field(default_factory=set)
    template_values: dict[str, str] = field(default_factory=dict)
    """The figures, places and names of settings that fill the gaps in the advice's text."""
