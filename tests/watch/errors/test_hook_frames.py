"""A traceback shows a hook only if the exception came from the hook's own work."""

import traceback

import pytest

from zrun.core.hooks import dynamo
from zrun.watch.errors import hook_frames

HOOKS = """
def passes_on(original, value):
    return helper(original, value)

def helper(original, value):
    return original(value)

def fails(original, value):
    raise ValueError(value)

def calls_a_library(original, value):
    other_library(value)
"""


def library(value):
    raise ValueError(value)


def other_library(value):
    raise ValueError(value)


@pytest.mark.parametrize(
    ("hooks", "shown"),
    [
        (["passes_on"], ["library"]),
        (["passes_on", "passes_on"], ["library"]),
        (["fails"], ["hooked", "fails"]),
        (["fails", "passes_on"], ["hooked", "fails"]),
        (["calls_a_library"], ["hooked", "calls_a_library", "other_library"]),
    ],
)
def test_only_hooks_that_passed_the_call_on_are_removed(hooks, shown):
    module = {"__name__": "zrun.example", "other_library": other_library}
    exec(HOOKS, module)
    function = library
    for name in hooks:
        function = dynamo.wrap(function, module[name])
    with pytest.raises(ValueError, match="7") as raised:
        function(7)
    hook_frames.remove_from(raised.value)
    assert [frame.name for frame in traceback.extract_tb(raised.value.__traceback__)[1:]] == shown
