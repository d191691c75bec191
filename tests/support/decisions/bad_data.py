"""The failures of ranks that meet a bad sample or a bad step."""

from tests.decisions.playbook import raised

from zrun.core.batches.bad_samples import BadSample, FailedRead

SOURCE = "Images/200/shuffled"


def unreadable(index, rank=1, exception="OSError", **facts):
    read = FailedRead(source=SOURCE, index=index, spare=12, is_training=True, is_substitute=False) | facts
    return raised(rank, exception, sample=str(index), failed_read=read)


def entry(index):
    return str(BadSample(SOURCE, index, 12))


def bad(step, rank=1, exception="IndexError", **facts):
    facts = {"batch": "b-04d17f3a9c21", "step_data": "samples 4, 5"} | facts
    return raised(rank, exception, step=step, **facts)
