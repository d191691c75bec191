"""Recognizes a torchrun-style command when it is given again.

Two commands are the same if their script, arguments, directory, size and array task are. Sweeps also tell their members
apart by variables, so the environment must match too, except for what a new shell, allocation or pod changes by itself.
An unknown variable counts: starting over with a message is better than continuing another experiment.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zrun.client.stored import read_spec
from zrun.core.host import atomic_files
from zrun.core.run_dir import RunFolder
from zrun.formats.checkpoint.manifest import CONTROL
from zrun.launch.launch_record import digest
from zrun.spec.job import JobSpec

FILE: Final = "command.json"
_ARRAY_TASK: Final = ("SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX", "PBS_ARRAYID", "SGE_TASK_ID", "LSB_JOBINDEX")
_COPY: Final = ("SLURM_PROCID", "JOB_COMPLETION_INDEX", "OMPI_COMM_WORLD_RANK", "PMI_RANK")
"""These number the nodes of a job with several, and otherwise the copies of a command."""
_INCIDENTAL: Final = re.compile(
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


class CommandRecord(msgspec.Struct, frozen=True):
    """The command that launched a run last. It holds digests, because values may be secret."""

    run_dir: str
    command: str
    variables: dict[str, str]
    has_twin: bool = False
    """The same command ran at the same time in another run, so nothing tells which of the two a repetition means."""

    @classmethod
    def of(cls, folder: RunFolder, spec: JobSpec, variables: Mapping[str, str]) -> "CommandRecord":
        size = [spec.nodes_min, spec.nodes_max, spec.nproc_per_node]
        saved = [spec.checkpoint.dir, spec.checkpoint.resume]
        command = [spec.run, spec.workdir, spec.env, spec.seed, size, saved, *which_copy(spec, variables)]
        names = (name for name in variables if not _INCIDENTAL.fullmatch(name) and name not in spec.secret_names)
        digests = {ascii(name)[1:-1]: digest([folder.job, variables[name]]) for name in names}
        return cls(str(folder.root).encode(errors="replace").decode(), digest(command), digests)

    @property
    def folder(self) -> RunFolder:
        return RunFolder(Path(self.run_dir))

    def differences(self, spec: JobSpec, variables: Mapping[str, str]) -> list[str] | None:
        """Return the names of the variables that differ, or None for another command."""
        now = self.of(self.folder, spec, variables)
        if now.command != self.command:
            return None
        return sorted({name for name, _ in self.variables.items() ^ now.variables.items()})

    def write(self, directory: Path) -> None:
        with suppress(OSError):  # the run then continues only with --resume
            atomic_files.write_bytes(directory / FILE, msgspec.json.encode(self))


def which_copy(spec: JobSpec, variables: Mapping[str, str]) -> list[list[str | None]]:
    """Return what tells apart the copies of a command that a scheduler starts: the array task, and the task."""
    task = [variables.get(name) for name in _ARRAY_TASK]
    return [task, [variables.get(name, "0") for name in _COPY if spec.nodes_max == 1]]


def read(directory: Path) -> CommandRecord | None:
    try:
        return msgspec.json.decode((directory / FILE).read_bytes(), type=CommandRecord)
    except (OSError, msgspec.DecodeError):
        return None


def withdraw(folder: RunFolder) -> None:
    """The run has succeeded or is being removed, so its `checkpoint.dir` must no longer lead a command to it."""
    directory = folder.root / read_spec(folder)["checkpoint"]["dir"] / CONTROL
    if (record := read(directory)) is not None and record.folder.job == folder.job:
        with suppress(OSError):
            (directory / FILE).unlink()
