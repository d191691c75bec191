"""Lets `zrun resume` start a launch without the command above it, which had prepared its variables and files.

For example, a shell script exports variables, writes a configuration file, and then calls torchrun. The launch record
keeps the variables that this command had set, except for credentials. `restore` sets them again, after checking that
the files which the command had made are still as they were.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path

from zrun.core import env
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.strings import secret_references
from zrun.core.strings.redact import looks_secret
from zrun.core.strings.scrubber import find_secrets
from zrun.launch import command_record, launch_record
from zrun.launch.launch_record import FIRST_NODE
from zrun.spec.identity.reading import Reader
from zrun.spec.identity.values import Value
from zrun.spec.job import JobSpec


class NotRepeatableError(Exception):
    """A variable or a file of the launch cannot be restored. The message says which, as a clause."""


def to_store(changes: Mapping[str, str | None], spec: JobSpec) -> tuple[dict[str, str | None], list[str]]:
    """Return the changed variables that may be written to the run directory, and the names of those withheld.

    A value of None means that the command has removed the variable.
    """
    secrets = env.select(spec.secret_names)
    stored: dict[str, str | None] = {}
    withheld = []
    for name, value in changes.items():
        # A known secret within the value is replaced by a reference to its name, which `restore` resolves again.
        text = secret_references.replace_secrets_with_references(value, secrets) if value else value
        if not env.is_text(name) or env.is_reserved(name):
            continue  # the name is not valid UTF-8, or zrun sets this variable in each rank anyway
        if text and _must_withhold(name, text, secrets):
            withheld.append(name)
        else:
            stored[name] = text
    return stored, withheld


def _must_withhold(name: str, text: str, secrets: Mapping[str, str]) -> bool:
    """Whether a variable may hold a credential, or has a value that is not valid UTF-8."""
    if name in secrets or looks_secret(name) or find_secrets((text,)):
        return True
    return not env.is_text(text)


def restore(folder: RunFolder, spec: JobSpec) -> list[str]:
    """Give this process the variables that the launch had, and return their names. Raises NotRepeatableError."""
    # `launch` has the variables to set. `command.identity` describes the files that arguments and variables had named.
    launch = launch_record.read(launch_record.locate(folder, FIRST_NODE))
    command = command_record.read(folder.root)
    if launch is None or command is None or command.identity is None:
        raise NotRepeatableError("zrun has no record of what its command and its launcher had set")
    # A withheld variable, such as HF_TOKEN, can come only from the shell in which the user resumes.
    if lacking := [name for name in launch.withheld if name not in env.snapshot()]:
        raise NotRepeatableError(f"its command had set {', '.join(lacking)}, which zrun does not store")

    restored = {
        name: text and secret_references.resolve_secret_references(text, env.snapshot())
        for name, text in launch.variables.items()
    }

    _check_files(spec, restored, command.identity.words, command.identity.variables)
    env.set_or_unset(restored)
    return sorted(restored)


def _check_files(
    spec: JobSpec,
    variables: Mapping[str, str | None],
    recorded_words: Sequence[Value],
    recorded_variables: Mapping[str, Value],
) -> None:
    """Raise NotRepeatableError if a file that the command had made for the launch is gone or has changed.

    Any word of the launch and any variable may name such a file, as in `--config=/tmp/a.yaml`. The `Value` that was
    recorded for it then has a digest of the file, as its `content`.
    """
    # The recorded words end with the launch's own.
    launch_words = recorded_words[len(recorded_words) - len(spec.run) :]
    word_pairs = list(zip(spec.run, launch_words, strict=True))
    variable_pairs = [(text, recorded_variables.get(name)) for name, text in variables.items()]

    reader = Reader(Path(spec.workdir), env.snapshot(), began=0.0)  # so that every file is read by its content
    for text, recorded in [*word_pairs, *variable_pairs]:
        if text and recorded and not _is_as_prepared(text, recorded, reader, Path(spec.workdir)):
            raise NotRepeatableError(f"its command had made {_path_in(text)}, which is gone or has changed")


def _is_as_prepared(text: str, recorded: Value, reader: Reader, workdir: Path) -> bool:
    """Whether a file that the command had written has the same content, and a temporary one still exists."""
    if recorded.is_written:
        return reader.value(text, "", by_command=True).content == recorded.content
    if recorded.content:  # any other Value has a content only if it names a temporary file or folder
        return reads.exists(workdir / _path_in(text))
    return True


def _path_in(text: str) -> str:
    """Return `a.yaml` for both `--config=a.yaml` and `a.yaml`."""
    return text.rpartition("=")[2]
