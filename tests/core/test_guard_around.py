"""A guarded wrapper that fails leaves the call as it is without zrun."""

import pytest

from zrun.core.errors import UsageError
from zrun.core.guard import Guard, RestoreGuard

pytestmark = pytest.mark.disables_hooks


class Target:
    def __init__(self, error=None):
        self.calls = []
        self.error = error

    def __call__(self, *args, **kwargs):
        self.calls.append((args, kwargs))
        if self.error is not None:
            raise self.error
        return len(self.calls)


def fails_before(original, *args, **kwargs):
    raise KeyError("of the hook")


def fails_after(original, *args, **kwargs):
    try:
        original(*args, **kwargs)
    finally:
        raise KeyError("of the hook")


def passes_on(original, *args, **kwargs):
    return original(*args, **kwargs)


@pytest.mark.parametrize("hook", [fails_before, fails_after])
def test_the_call_is_made_once_and_keeps_its_result(hook):
    warnings = []
    target = Target()
    guarded = Guard("the hook", warnings.append).around(hook)
    assert [guarded(target, 1, key=2), guarded(target, 3)] == [1, 2]
    assert target.calls == [((1,), {"key": 2}), ((3,), {})]
    assert warnings == ["the hook was disabled after an error (KeyError: 'of the hook')"]


@pytest.mark.parametrize("hook", [fails_before, fails_after, passes_on])
def test_the_calls_own_error_stands_without_the_hooks_as_its_context(hook):
    guard = Guard("the hook", lambda _: None)
    target = Target(ValueError("of the script"))
    with pytest.raises(ValueError, match="of the script") as raised:
        guard.around(hook)(target)
    assert len(target.calls) == 1
    assert raised.value.__context__ is None
    assert guard.disabled is (hook is not passes_on)


def test_an_error_that_the_hook_raises_on_purpose_stands():
    def refuses(original):
        raise UsageError("not like this")

    target = Target()
    with pytest.raises(UsageError):
        Guard("the hook", pytest.fail).around(refuses)(target)
    assert not target.calls


def test_a_call_that_the_hook_has_repeated_with_success_counts_as_such():
    def retries(original):
        try:
            original()
        except OSError:
            target.error = None
            original()
        raise KeyError("of the hook")

    target = Target(OSError("full"))
    assert Guard("the hook", lambda _: None).around(retries)(target) == 2


def test_no_error_is_absorbed_during_a_restore():
    guard = RestoreGuard("the hook", pytest.fail)
    guard.is_restoring = True
    target = Target()
    with pytest.raises(KeyError):
        guard.around(fails_before)(target)
    assert not target.calls
