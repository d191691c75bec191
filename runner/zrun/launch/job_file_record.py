"""Reads and writes job-file.json, which records the arguments and variables with which a job file was last launched.

`zrun launch job.yaml -- --lr 0.1` and `zrun launch job.yaml -- --lr 0.2` use one file, but must not continue each
other's runs. job_file.py compares these records to keep them apart. What a launch adds to the file is kept as an
Identity, whose comparison ignores what changes by itself, such as a port.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zrun.core import env
from zrun.core.host import atomic_files
from zrun.core.release import RELEASE
from zrun.core.run_dir import RunFolder
from zrun.core.strings.secret_references import replace_secrets_with_references
from zrun.spec.identity.invocation import read_variables
from zrun.spec.identity.reading import Reader
from zrun.spec.identity.values import Identity
from zrun.spec.job import JobSpec
from zrun.spec.syntax.variables import REFERENCE

_FILE: Final = "job-file.json"
_TRAINING_FIELDS: Final = ("run", "seed", "workdir", "env", "checkpoint.dir")
"""A `--set` of one of these fields makes it another training. The other fields only say how zrun runs it."""
_INSTALLATION_VARIABLES: Final = frozenset({"PYTHONPATH", "LD_LIBRARY_PATH"})
"""These say where software is installed. They are left out of `referenced`, since they do not tell trainings apart."""


class JobFileRecord(msgspec.Struct, frozen=True):
    """What a launch has added to its job file. It is stored with digests, because values may be secret.

    Attributes:
        identity: The words after `--`, each `--set` of a training field, and the environment variables.
        passed: The names of the variables that the command line sets, such as LR for `-e LR=0.1`.
        referenced: The names of the variables that the file expands, such as LR for `run: train.py --lr $LR`.
        inserted: The positions in `run` of the words that are not in the file's text, like that value of LR. If such a
            word differs at the next launch, that is no sign that the file was edited.
        release: The stored record's stamp (core/release.py).

    """

    identity: Identity = Identity("", [])
    passed: frozenset[str] = frozenset()
    referenced: frozenset[str] = frozenset()
    inserted: frozenset[int] = frozenset()
    release: str = ""

    @classmethod
    def of(
        cls, spec: JobSpec, text: str, arguments: Sequence[str], overrides: Sequence[str], variables: Sequence[str]
    ) -> "JobFileRecord":
        """Describe a launch of the job file whose content is `text`, and which was loaded as `spec`.

        `arguments` are the words after `--`, and `overrides` the values of `--set`. `variables` has the names that `-e`
        and `--env-file` set.
        """
        words = list(arguments)
        passed_names = set(variables)
        for override in sorted(overrides):
            path = override.partition("=")[0].strip()
            if path.startswith("env."):
                passed_names.add(path.removeprefix("env."))
            elif path in _TRAINING_FIELDS:
                words.append(override)

        secrets = env.select(spec.secret_names)
        passed = {name: value for name, value in spec.env.items() if name in passed_names}
        # The Reader puts words and variables into the form in which an Identity compares them.
        reader = Reader(Path(spec.workdir), env.snapshot(), time.time())
        identity = Identity(
            settings="",  # the job file's own fields are no part of this record
            words=reader.words([replace_secrets_with_references(word, secrets) for word in words], by_command=False),
            variables=read_variables(reader, spec, env.snapshot() | passed),
        )

        # A reference is `$NAME` (plain) or `${NAME}` (braced).
        referenced = frozenset(reference["plain"] or reference["braced"] for reference in REFERENCE.finditer(text))
        # Of a word like `--lr=0.1`, only the value is looked for in the text.
        inserted = frozenset(position for position, word in enumerate(spec.run) if word.rpartition("=")[2] not in text)
        return cls(identity, frozenset(passed), referenced - _INSTALLATION_VARIABLES, inserted)

    def write(self, folder: RunFolder) -> None:
        hidden = msgspec.structs.replace(self, identity=self.identity.with_hashed_texts(folder.job), release=RELEASE)
        with suppress(OSError):  # the run is then recognized like one of release 0.5.0, which kept no record
            atomic_files.write_bytes(folder.root / _FILE, msgspec.json.encode(hidden, order="sorted"))


def read(folder: RunFolder) -> JobFileRecord | None:
    try:
        return msgspec.json.decode((folder.root / _FILE).read_bytes(), type=JobFileRecord)
    except (OSError, msgspec.DecodeError):
        return None
