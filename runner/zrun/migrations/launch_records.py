"""Compares a command with the records of releases up to 0.4.0, so that their runs still resume.

A command resumes an earlier run only if it counts as the same command. Some of its parts may differ all the same, such
as a port or the name of a temporary file. Such a difference is accepted only if both the old release and today's rules
expect that part to change.

An old record has a `Word` for each argument, and a digest for each environment variable. Today's command has a `Value`
for each. For example, one with the `text` "--port=29500" has the `shape` "--port=<port>", in which a placeholder stands
for the part that may change.

The old records have no identity. For a launch below a command, the comparison is pieced together from two files:

    launch-DIGEST-first.json   the launch's words, and a `key` that stands for them
    command.json               its variables, and in `command`, one digest of that key and the settings
"""

import hashlib
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from zrun.core import env
from zrun.core.ipc.command_folder import CommandContext
from zrun.core.run_dir import RunFolder
from zrun.migrations.input_records import read_inputs
from zrun.migrations.spec import read_stored_spec
from zrun.spec.identity.invocation import Invocation, settings_of, which_copy
from zrun.spec.identity.values import Differences, Value, digest
from zrun.spec.identity.variables import identifying_variables
from zrun.spec.job import Checkpoint, JobSpec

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


class OldCommand(NamedTuple):
    """An old command.json: its run, the digest of its words and settings, and the digests of its variables."""

    folder: RunFolder
    command: str
    variables: Mapping[str, str]


class _OldLaunchRecord(msgspec.Struct, frozen=True):
    key: str = ""
    words: list[Word] = []
    changing_variables: list[str] = []


class _OldLaunch(NamedTuple):
    launch: _OldLaunchRecord
    spec: JobSpec
    """Today's job, as the old launch would have had it."""
    word_differences: Differences | None
    """How today's words differ from the old ones, or None if even their number does."""


def old_digest(spec: JobSpec, context: CommandContext) -> str:
    """Return the digest by which releases up to 0.4.0 identified the command."""
    command = context.job if context.is_job_file else [context.options.get("name") or context.words, context.workdir]
    # `which_copy` tells parallel copies of one command apart, such as the tasks of a Slurm array.
    return digest([command, which_copy(spec, env.snapshot())])


def compare_command(record: OldCommand, spec: JobSpec, now: Invocation) -> Differences | None:
    """Compare a command with an old run. Return None if that cannot be this command's."""
    if record.command != digest([spec.run, *settings_of(spec, env.snapshot())]):
        return None
    return Differences(variables=changed_variables(record.variables, record.folder.job, now.identity.variables, ()))


def compare_launch(record: OldCommand, spec: JobSpec, now: Invocation, old_command: str) -> Differences | None:
    """Like `compare_command`, for a launch below the command whose `old_digest` is `old_command`."""
    old = _read_old_launch(record.folder, spec, now, old_command)
    if old.word_differences is None:
        return None
    # The settings are equal if today's, together with the old key, give the recorded digest.
    if record.command != digest([[old.launch.key], *settings_of(old.spec, env.snapshot())]):
        return None

    variables = now.identity.variables
    # The old run did not record variables whose values looked new each time, like OUT=out/2026-01-31.
    unrecorded = old.launch.changing_variables
    changed = changed_variables(record.variables, record.folder.job, variables, unrecorded)
    # If one of them names a place for results, assume that the script now writes elsewhere.
    has_moved = old.word_differences.has_moved or any(
        variables[name].is_place for name in variables.keys() & unrecorded
    )
    return Differences(old.word_differences.words, changed, has_moved)


def _read_old_launch(folder: RunFolder, spec: JobSpec, now: Invocation, old_command: str) -> _OldLaunch:
    try:
        text = (folder.root / f"launch-{old_command}-first.json").read_bytes()
        launch = msgspec.json.decode(text, type=_OldLaunchRecord)
    except (OSError, msgspec.DecodeError):
        return _assume_first_launch(spec, old_command)

    # Each launch got a `checkpoint.dir` of its own, which must not count as a changed setting.
    directory = read_stored_spec(folder).get("checkpoint", {}).get("dir", Checkpoint().dir)
    spec = msgspec.structs.replace(spec, checkpoint=msgspec.structs.replace(spec.checkpoint, dir=directory))
    # A word may name a settings file, so the comparison needs the digests of the files that the old rank 0 has read.
    read_digests = read_inputs(folder).sources.values()
    return _OldLaunch(launch, spec, compare_words(launch.words, now.own_words, read_digests))


def _assume_first_launch(spec: JobSpec, old_command: str) -> _OldLaunch:
    """Stand in for a launch whose run directory is gone, so that only the record beside its checkpoints is left.

    This builds the key that a command's first launch, number 0, would have had with today's words. If the old words
    were different, so was the key, and `compare_launch` rejects the run.
    """
    key = digest([old_command, digest(spec.run), 0])
    return _OldLaunch(_OldLaunchRecord(key), spec, Differences())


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
