"""Compares a command with the records of releases up to 0.4.0, so that their runs still resume.

Those releases left out more variables, and knew of a temporary file only that it was new. What they have recorded must
be equal. A word that they expected to change must be one that may change today.

An old record has a `Word` for each argument, and a digest for each variable. Today's command comes as Values
(values.py). A Value's `shape` is its `text` with placeholders for the parts that may change, as in `--port=<port>`. So
`shape == text` means that nothing in it may change. `is_written` says that the command has written the file that the
value names, and `is_place` that results may be stored under that name.
"""

import hashlib
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from zrun.launch.identity.values import Differences, Value, digest
from zrun.launch.identity.variables import counting

_UNRECORDED: Final = re.compile(
    r"""
    # schedulers, launchers and containers
    (SLURM\w*|SRUN|SBATCH|SALLOC|PBS|SGE|LSB|LSF|PMIX?|OMPI|PRTE|I_MPI|HYDRA_(BOOTSTRAP|LAUNCHER)|PET|ZRUN|TORCHELASTIC
      |KUBERNETES|K8S|ENROOT|APPTAINER|SINGULARITY|SLINGSHOT|SYSTEMD)_.*
    |(\w+_)?(RANK|NNODES|WORLD_SIZE|JOB_?ID|JOB_UID|RDZV_\w+)|JOB_COMPLETION_INDEX|ENVIRONMENT|INVOCATION_ID|JOURNAL_STREAM
    # the machine, its devices and its network
    |(\w+_)?(HOST(NAME)?S?|HOSTFILE|ADDR(ESS)?|PORT|IP|NODES?|NODELIST|POD|PID|SOCK(ET)?)(_\w+)?
    |(NCCL|GLOO|UCX|FI|NVIDIA)_.*|\w+_VISIBLE_DEVICES|GPU_DEVICE_ORDINAL|ZE_AFFINITY_MASK|\w+_NUM_THREADS
    |(\w+_)?(TMP(DIR)?|TEMP_?DIR|SCRATCH(DIR)?|CACHE(DIR)?)(_\w+)?|TEMP
    # credentials, which expire
    |(\w+_)?(TOKEN|API_KEY|ACCESS_KEY|SECRET|PASSWORD)(_\w+)?|KRB5CCNAME|XAUTHORITY
    # shells, terminals and editors
    |_.*|(OLD)?PWD|SHLVL|SHELL|PS\d|COLUMNS|LINES|STY|WINDOW(ID)?|(\w+_)?DISPLAY|(COLOR)?TERM(CAP|INFO)?|LANG|LS_COLORS
    |(SSH|XDG|DBUS|LC|TERM|ITERM|GNOME|KONSOLE|KITTY|WEZTERM|WT|ZELLIJ|VSCODE|GIT|GPG|BASH|JPY|LMOD|MOTD|PYTEST)_.*
    |TMUX\w*|BROWSER|(MAN|MODULE)?PATH|LOADEDMODULES|CONDA_(SHLVL|PREFIX_\d+)
    """,
    re.VERBOSE,
)
"""Part of the format: these variables were not recorded."""


class Kind(StrEnum):
    """Why a word was expected to differ the next time."""

    FIXED = "fixed"
    INPUT = "input"
    """A port, or a file that the command had just written."""
    PLACE = "place"
    """A new folder, or a name with a time or an allocation in it."""


class Word(msgspec.Struct, frozen=True, array_like=True):
    """One argument, as an old release has recorded it."""

    digest: str
    kind: Kind


def changed_variables(
    recorded: Mapping[str, str], job: str, now: Mapping[str, Value], left_out: Collection[str]
) -> tuple[str, ...]:
    """Return the names of the variables that differ.

    Args:
        recorded: The digests in the run's command.json.
        job: The run's id, with which those digests are salted.
        now: The variables that count today.
        left_out: The variables that were not recorded because their values looked new.

    """
    # Begin with the recorded variables that still count towards an identity, and are no longer set.
    changed = counting(dict.fromkeys(recorded, "")).keys() - now.keys()
    for name, value in now.items():
        if name in left_out:
            # There is no old value to compare with. Accept today's if it has a changing part too, such as a time.
            is_same = value.shape != value.text and not value.is_written
        else:
            is_same = bool(_UNRECORDED.fullmatch(name)) or recorded.get(name) == digest([job, value.text])
        if not is_same:
            changed.add(name)
    return tuple(sorted(changed))


def compare_words(recorded: Sequence[Word], now: Sequence[Value], read: Collection[str]) -> Differences | None:
    """Return the positions at which a launch's words differ, or None if their number does.

    `read` holds the digests of the settings files that the old run's ranks have read.
    """
    if len(recorded) != len(now):
        return None

    pairs = enumerate(zip(recorded, now, strict=True))
    changed = [(position, word, value) for position, (word, value) in pairs if word.digest != digest(value.text)]
    return Differences(
        tuple(position for position, word, value in changed if not _may_differ(word, value, read)),
        has_moved=any(word.kind is Kind.PLACE or value.is_place for _, word, value in changed),
    )


def _may_differ(word: Word, value: Value, read: Collection[str]) -> bool:
    """Whether a word that has changed still counts as the same. A settings file must have a content that was read."""
    if word.kind is Kind.FIXED or value.shape == value.text:
        return False
    if word.kind is Kind.INPUT and value.content:
        # The old record has no digest of the file, so compare with what the ranks have read.
        with suppress(OSError):
            return hashlib.sha256(Path(value.text.rpartition("=")[2]).read_bytes()).hexdigest() in read
        return False
    return True
