"""A script's exception whose `__str__` fails is handled like any other."""

import errno

import pytest

from zrun.core.diagnosis.outage import Outage
from zrun.core.errors import describe_error
from zrun.core.guard import Guard
from zrun.watch.errors import failed_writes, outages


class ShardError(Exception):
    def __str__(self):
        return f"shard {self.never_assigned}"


def caused_by(cause):
    error = ShardError()
    error.__cause__ = cause
    return error


@pytest.mark.disables_hooks
def test_a_guard_keeps_it_from_the_script():
    warnings = []
    with Guard("hook", warnings.append):
        raise ShardError
    assert warnings == ["hook was disabled after an error (ShardError: <AttributeError in __str__>)"]


def test_it_is_described_by_its_class():
    assert describe_error(ShardError()) == "ShardError: <AttributeError in __str__>"


def test_it_does_not_hide_a_full_disk(tmp_path):
    file = tmp_path / "model.pt"
    error = caused_by(OSError(errno.ENOSPC, "No space left on device", str(file)))
    assert failed_writes.find_failed_write(outages.with_causes(error)) == failed_writes.FailedWrite(file, is_full=True)


def test_it_does_not_hide_an_outage():
    error = caused_by(OSError(errno.ESTALE, "Stale file handle", "shard-7.tar"))
    assert outages.find_outage_of(error) is Outage.STORAGE
