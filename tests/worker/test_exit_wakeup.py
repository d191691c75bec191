"""The agent hears at once that a rank's exit handlers are done."""

import pytest

SCRIPT = """
import os
from zrun.core.ipc.events import RankEventWriter
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.rank.context import current_rank

def wake_agent(_writer, rank=current_rank(), flag=Flag.EXIT_HANDLERS_DONE, leave=os._exit):
    if rank.has_flag(flag):
        leave(7)

RankEventWriter.wake_agent = wake_agent
raise ValueError
"""


@pytest.mark.cold
def test_a_rank_wakes_the_agent_after_it_has_raised_the_flag(bare):
    bare.script(SCRIPT)
    assert bare.run("train.py") == 7, bare.story()
