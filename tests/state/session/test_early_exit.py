"""A save that is requested around a `break` is written."""

SCRIPT = """
import torch
from zrun.worker import Session

with Session(model=torch.nn.Linear(1, 1)) as run:
    steps = run.steps(total=10)  # stays alive after the loop, as in a progress bar
    for step in steps:
        if step == 3:
            break
    run.save()
"""


def test_a_save_after_breaking_out_of_a_live_iterator_is_written(stage):
    stage.script(SCRIPT)
    assert stage.run("train.py") == 0, stage.story()
    assert stage.notes("checkpoint")[-1]["step"] == 3
