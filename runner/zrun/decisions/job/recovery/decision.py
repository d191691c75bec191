"""The answer of restart_policy.py to a fault, which job/end.py carries out."""

from dataclasses import dataclass

from zrun.core.states import FaultClass
from zrun.decisions.job.state import RankMove


@dataclass(frozen=True, slots=True)
class Decision:
    """Whether the job restarts after a fault, and what changes for its next attempt.

    What `charge_restart_budgets` (budgets.py) records of the fault depends on which field is set:

        Field                   Uses a budget   Counts as an attempt without progress   Kept, to recognize a repeat
        is_exempt_from_limits   no              no                                      no
        nodes_unable_to_start   no              no                                      no
        move                    no              no                                      yes
        charged_fault_class     yes             if it made none                         yes

    Finding bad data counts as progress, because the next attempt leaves it out. A fault of the infrastructure, such as
    a lost node, never counts as an attempt without progress.
    """

    restart: bool
    reason: str
    backoff_s: float = 0.0
    charged_fault_class: FaultClass | None = None
    data_to_quarantine: tuple[str, ...] = ()
    """The batches or samples that later attempts leave out."""
    data_to_unquarantine: tuple[str, ...] = ()
    """The data to take back, because leaving it out has not helped."""
    suspect_data: tuple[str, ...] = ()
    """The data that fails the job, and that a resume leaves out if it sets `data.max_quarantined`."""
    nodes_unable_to_start: tuple[str, ...] = ()
    """New nodes on which the job could not start. Those in `nodes_to_exclude` are suspected of a fault instead."""
    hint: str = ""
    """What the user can do if a plain `zrun resume` would fail again."""
    sync_steps: tuple[int, int] | None = None
    """The first and last step in which later attempts wait for the GPU, to find the step that causes its error."""
    nodes_to_exclude: tuple[str, ...] = ()
    """Suspect nodes that the next attempt avoids."""
    move: RankMove | None = None
    """Set if ranks move to another node, to show whether their failure follows them."""
    is_expected_to_recur: bool = False
    """Another attempt is expected to fail in the same way."""
    is_exempt_from_limits: bool = False
    """The failure was of zrun's making or part of an outage, and counts against no limit."""
    is_outage_retry: bool = False
    """The restart is one try in the wait for an outage to end."""
    first_incident: int | None = None
    """The incident in which the bug first came. Set if it shows the bug's step or batch better than the latest."""
