"""Compares a command with the records of releases up to 0.4.0, so that their runs still resume.

A command resumes an earlier run only if it counts as the same command. Some of its parts may differ all the same, such
as a port or the name of a temporary file. Such a difference is accepted only if both the old release and today's rules
expect that part to change.

An old record has a `Word` for each argument, and a digest for each environment variable. Today's command has a `Value`
for each. For example, one with the `text` "--port=29500" has the `shape` "--port=<port>", in which a placeholder stands
for the part that may change.
"""

import hashlib
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from zrun.spec.identity.values import Differences, Value, digest
from zrun.spec.identity.variables import identifying_variables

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
    # Begin with the recorded variables that still count by today's rules, but are no longer set.
    changed = identifying_variables(dict.fromkeys(recorded, "")).keys() - now.keys()
    for name, value in now.items():
        if name in left_out:
            # There is no old value to compare with. Accept today's if it has a changing part too, such as a time,
            # unless it names a file that the command has written, whose content may differ.
            is_same = value.shape != value.text and not value.is_written
        else:
            # A change of a variable that was never recorded, such as NCCL_DEBUG, cannot be seen, and is accepted.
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
        # If the name of an output folder has changed, the script will look for its earlier results elsewhere.
        has_moved=any(word.kind is Kind.PLACE or value.is_place for _, word, value in changed),
    )


def _may_differ(word: Word, value: Value, read: Collection[str]) -> bool:
    """Whether an argument whose text has changed still counts as the same."""
    if word.kind is Kind.FIXED or value.shape == value.text:
        return False  # the old release or today's rules expect no change
    if word.kind is Kind.INPUT and value.content:
        # It names a generated file, as in `--config=/tmp/a1b2.yaml`, whose content must be the same. The old record has
        # no digest of that file, so compare it with the files that the old ranks have read.
        with suppress(OSError):
            return hashlib.sha256(Path(value.text.rpartition("=")[2]).read_bytes()).hexdigest() in read
        return False
    return True
