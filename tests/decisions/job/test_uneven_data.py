"""A rank that runs out of batches before the others may simply finish its script."""

import pytest
from tests.decisions.playbook import fails, goes_on, raised, running

from zrun.core.diagnosis.failure import Failure, FailureKind

FINISHED = Failure(0, "a", FailureKind.EARLY, 1.0, exit_code=0, step=40, completed_step=40, phase="done")


def last_incident(step_of_peer):
    peer = raised(1, "RuntimeError", at=1.5, message="gloo: Connection closed by peer", step=step_of_peer)
    play = fails(running(), 1, FINISHED, peer, step=40)
    fails(goes_on(play, 2), 2, FINISHED, peer, step=40)
    return play.job.incidents[-1]


def test_the_verdict_and_the_advice_point_to_the_number_of_batches():
    incident = last_incident(41)
    assert incident.verdict.because[1].startswith("rank 0 finished its script after step 40, without rank 1: ")
    assert "different numbers of batches" in incident.verdict.because[1]
    assert incident.hint.startswith("give all ranks the same number of batches")


@pytest.mark.parametrize("step", [40, None])
def test_a_peer_that_has_begun_no_later_step_does_not_suggest_uneven_data(step):
    incident = last_incident(step)
    assert incident.verdict.rank == 0
    assert "batches" not in " ".join([*incident.verdict.because, incident.hint])
