"""A captured loop whose state is much older than the script's save resumes from that state if the save is of no use."""

import pytest
from tests.support.capture.scripts import own_resume

pytestmark = pytest.mark.long

HURRY = "import fault, zrun.capture.resuming.choice as choice; choice.WORTH_REPEATING_S = 0"
LONGER = own_resume().replace("range(4)", "range(9)").replace("import fault", HURRY)


def test_an_export_does_not_replace_the_state(make_loop):
    job = make_loop(LONGER.replace("'optimizer': optimizer.state_dict(), ", ""))
    job.change(save_every_steps=35)
    job.attempt(kill_at=62)
    second = job.attempt()
    assert (second.code, second.resumed_at) == (0, 35), second.story()


def test_the_state_is_used_after_all_if_the_script_accepts_no_value(make_loop):
    job = make_loop(LONGER.replace("torch.load(options.resume)", "torch.load(options.resume + '.missing')"))
    job.change(save_every_steps=35)
    job.attempt(kill_at=62)
    assert any("the script has saved step 60" in risk for risk in job.attempt().risks)
    tries = [job.attempt() for _ in range(3)]
    assert [(one.code, "restarting with --resume" in one.err()) for one in tries] == [(1, True)] * 3
    last = job.attempt()
    assert (last.code, last.resumed_at) == (0, 35), last.story()
