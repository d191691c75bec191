"""Describes a resume from a checkpoint of the script or its framework, for the verifier to check."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from zrun.formats.script_saves.history import SaveId
from zrun.restart.verify.references import Reference

Reload = Callable[[Any], Mapping[str, Any]]
"""Reads a checkpoint's tensors in another way than the script did. Takes the model, and returns them by its names."""


@dataclass(frozen=True, slots=True)
class Resume:
    """A resume that is yet to be checked."""

    source: str
    """The checkpoint, as messages name it."""
    candidates: Mapping[SaveId, Reference]
    """Newest first. A script may read several checkpoints, and the weights have to match one."""
    by_zrun: bool = False
    """zrun has started it unasked, so it ends the job if the weights differ."""
    reload: Reload | None = None
    """Called only if the weights differ."""
    shared: bool = False
    """All ranks see the same references, so they can repair weights and continue the step count alike."""
    after_warm_up: bool = False
    """The script had taken steps before it loaded the checkpoint."""
    of_later_training: bool = False
    """The script has several trainings, so the records of the next steps may be those of another one."""


class ResumeFinder(Protocol):
    """Tells the verifier of a resume that the script has made by itself."""

    def find_resume(self, *, comparable: bool) -> Resume | None:
        """Return the resume to check, if any. `comparable` says whether the weights can be compared now."""
