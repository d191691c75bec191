"""The interface of `zrun render` targets.

A target is a module whose `render` function turns a request into text for a scheduler. It starts nothing.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.strings.secret_references import hide_words
from zrun.spec.job import JobSpec

TARGETS: Final = ("slurm", "job", "jobset", "trainjob")
"""The values of `zrun render --to`, each the name of a module in this package."""


@dataclass(frozen=True, slots=True)
class RenderRequest:
    """A job to render."""

    spec: JobSpec
    file: Path
    """The job file, absolute."""
    zrun_command: str
    """The path of this installation's `zrun`, absolute where it is known."""
    forwarded_options: tuple[str, ...] = ()
    """Options to forward to `zrun launch`, such as --set and -e."""
    arguments: tuple[str, ...] = ()
    """More arguments for the script."""
    scheduler_options: tuple[str, ...] = ()
    """What the user has given after `--`, such as `--partition=gpu`."""
    text: str = ""
    """The job file's content, which a batch script carries."""
    variables: Mapping[str, str] = field(default_factory=dict)
    """The values from `--env-file` that a batch script carries."""

    def without_secrets(self, words: Sequence[str]) -> list[str]:
        """Return options of `zrun launch` with references in place of the secrets' values."""
        return hide_words(words, env.select(self.spec.secrets))


@dataclass(frozen=True, slots=True)
class RenderResult:
    """`text` goes to stdout, each of `hints` to stderr."""

    text: str
    hints: tuple[str, ...] = ()


def unmounted_checkpoints(spec: JobSpec, mounts: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each of the job's checkpoint paths that lies outside a container's mounts, with its purpose."""
    for path, purpose in (
        (spec.checkpoint.dir, "where checkpoints go"),
        (spec.checkpoint.resume, "the checkpoint to resume from"),
    ):
        if path.startswith("/") and not any(Path(path).is_relative_to(str(mount)) for mount in mounts):
            yield path, purpose
