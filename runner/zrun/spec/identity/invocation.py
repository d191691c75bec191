"""Builds the identity of the command, or of the launch, that is about to run.

The identity consists of its settings, its words and its variables. A launch includes the words of the command above it,
its *caller*, so that equal launches of different commands stay apart. For example, in `zrun bash sweep.sh` each call of
torchrun in the shell script is a launch, and `bash sweep.sh` is its caller.

A later command continues a run if their identities agree. The *settings* must be exactly equal, and are kept as one
digest. The *words* of the command line and the variables are kept one by one, as Values. The Reader (reading.py) marks
the parts of each Value that may differ the next time, such as a port or the name of a temporary file.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from zrun.core.moves import Move
from zrun.core.strings.secret_references import hide_variables
from zrun.spec.identity.reading import Reader
from zrun.spec.identity.values import Identity, Value, digest
from zrun.spec.identity.variables import identifying_variables
from zrun.spec.job import JobSpec
from zrun.spec.secret_values import select_secrets

_ARRAY_TASK: Final = ("SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX", "PBS_ARRAYID", "SGE_TASK_ID", "LSB_JOBINDEX")
"""The variables in which schedulers give the index of a task in a job array."""
_COPY_INDEX: Final = ("SLURM_PROCID", "JOB_COMPLETION_INDEX", "OMPI_COMM_WORLD_RANK", "PMI_RANK")
"""The variables that number the processes which a scheduler starts together; see `which_copy`."""


@dataclass(frozen=True, slots=True)
class Caller:
    """The command above a launch.

    Attributes:
        words: The words of its command line that identify it.
        workdir: The directory in which it was given.
        added: The variables that it has set or changed for the launch.

    """

    words: Sequence[str]
    workdir: Path
    added: frozenset[str]


@dataclass(frozen=True, slots=True)
class Invocation:
    """A command or a launch, as it was when it began. The files that it names may change afterwards.

    Attributes:
        identity: The whole identity, before its texts are replaced by digests for storage. The words of a launch follow
            those of its caller.
        caller: The identity of the caller alone. The job's other nodes use it to find the launches of their command.
        dated_word_positions: The positions of the words that hold today's date, as an output folder's name may.
        settings: What the identity's digest of the settings is made from.
        began: When the command was given.

    """

    identity: Identity
    caller: Identity
    dated_word_positions: frozenset[int]
    settings: Sequence[object]
    began: float = field(default=0.0, compare=False)

    @classmethod
    def of(
        cls, spec: JobSpec, environment: Mapping[str, str], began: float, caller: Caller | None = None
    ) -> "Invocation":
        """Describe the job that runs with these variables. Its command was given at `began`."""
        reader = Reader(Path(spec.workdir), environment, began)
        caller_words: list[Value] = []
        if caller is not None:
            # `by_command` marks words that a running command has chosen, and that may name files which it has written.
            # That holds for a launch's words, but not for those that the user has typed.
            caller_words = Reader(caller.workdir, environment, began).words(caller.words, by_command=False)
        words = [*caller_words, *reader.words(spec.run, by_command=caller is not None)]
        variables = read_variables(reader, spec, environment, caller.added if caller else frozenset())

        caller_settings = None if caller is None else [str(caller.workdir), len(caller_words)]
        settings = [caller_settings, *settings_of(spec, environment)]
        return cls(
            identity=Identity(digest(settings), words, variables),
            caller=Identity(digest([caller_settings, which_copy(spec, environment)]), caller_words),
            dated_word_positions=frozenset(
                position for position, word in enumerate(words) if reader.has_date(word.text)
            ),
            settings=settings,
            began=began,
        )

    def identity_before(self, move: Move) -> Identity:
        """Return the identity with the working directory and the other settings as they were before `move`."""
        return Identity(digest(move.reverse().apply(self.settings)), self.identity.words, self.identity.variables)

    def with_generated_script(self, key: str) -> "Invocation":
        """Let `key` stand for the launch's script, whose name and content are new each time."""
        script, *arguments = self.own_words
        generated = Value(script.text, shape="<generated>", content=key, is_written=True)
        words = [*self.identity.words[: len(self.caller.words)], generated, *arguments]
        return replace(self, identity=Identity(self.identity.settings, words, self.identity.variables))

    @property
    def own_words(self) -> list[Value]:
        """The words without those of the caller."""
        return self.identity.words[len(self.caller.words) :]

    def written_files(self, workdir: Path) -> set[Path]:
        """Return the files that the command has written, and whose contents are part of the identity."""
        values = (*self.identity.words, *self.identity.variables.values())
        # Of `--config=a.yaml`, only the part after the `=` is the path.
        return {workdir / value.text.rpartition("=")[2] for value in values if value.is_written}


def read_variables(
    reader: Reader, spec: JobSpec, environment: Mapping[str, str], by_command: frozenset[str] = frozenset()
) -> dict[str, Value]:
    """Read the variables that are part of the identity. `by_command` names those that a command has set while it ran.

    Declared secrets are left out, and masked within the other values, so a new token does not make it another command.
    """
    secrets = select_secrets(spec, environment)
    # A name may not be valid UTF-8, so it is stored with escapes: `ascii` without its quotes.
    return {
        ascii(name)[1:-1]: reader.value(text, name, by_command=name in by_command)
        for name, text in hide_variables(identifying_variables(environment), secrets).items()
        if name not in spec.secret_names
    }


def settings_of(spec: JobSpec, variables: Mapping[str, str]) -> list[object]:
    """Return what must be exactly equal for two commands to be the same. Old records depend on its order."""
    size = [spec.nodes_min, spec.nodes_max, spec.nproc_per_node]
    checkpoints = [spec.checkpoint.dir, spec.checkpoint.resume]
    return [spec.workdir, spec.env, spec.seed, size, checkpoints, *which_copy(spec, variables)]


def which_copy(spec: JobSpec, variables: Mapping[str, str]) -> list[list[str | None]]:
    """Return what tells apart the copies of a command: its index in a job array, and its number among srun's tasks.

    If `srun -n 4` runs a single-node job four times, each copy needs a run of its own, so the task's number counts. If
    the four tasks are the nodes of one job, they share a run, and the number is left out.
    """
    array_task = [variables.get(name) for name in _ARRAY_TASK]

    # If `srun -n 4` runs a job that takes only 2 of the tasks as its nodes, the other tasks may form another job.
    shares_srun = spec.nodes_are_srun_tasks and str(spec.nodes_max) != variables.get("SLURM_STEP_NUM_TASKS")
    if spec.nodes_max == 1 or shares_srun:
        return [array_task, [variables.get(name, "0") for name in _COPY_INDEX]]
    return [array_task, []]
