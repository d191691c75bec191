"""Describes a resume from a checkpoint of the script or its framework, for the verifier to check.

At each save, a rank records a `Reference`, which has samples of its weights and other state. After a resume, the
verifier compares the loaded state with that reference, and the next steps with those that followed the save.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from zrun.formats.script_saves.history import SaveId
from zrun.restart.verify.references import Reference

Reload = Callable[[Any], Mapping[str, Any]]
"""Reads a checkpoint independently of the script. It takes the model, and returns the tensors by parameter name."""


@dataclass(frozen=True, slots=True)
class Resume:
    """A resume that is yet to be checked."""

    source: str
    """The checkpoint, as messages name it."""
    candidates: Mapping[SaveId, Reference]
    """The references of the saves that the script has read, newest first. The weights have to match one of them."""
    is_caused_by_zrun: bool = False
    """Whether zrun has caused the resume, and not the script. If the weights then differ, zrun ends the job."""
    has_filled_option: bool = False
    """zrun has filled in the script's resume option, which the user has not asked for with `restart.args`."""
    reload: Reload | None = None
    """Reads the checkpoint again, to repair weights that differ from the reference."""
    has_shared_references: bool = False
    """All ranks see the same references, so they can repair weights and continue the step count alike."""
    after_warm_up: bool = False
    """The script had taken steps before it loaded the checkpoint."""
    of_later_training: bool = False
    """Whether the script trains several times, and has resumed a training after its first.

    The next steps are then not compared, because the recorded ones may belong to another of its trainings.
    """


class ResumeFinder(Protocol):
    """Tells the verifier of a resume that the script has made by itself."""

    def find_resume(self, *, comparable: bool) -> Resume | None:
        """Return the resume to check, if any. `comparable` says whether the weights can be compared now."""
