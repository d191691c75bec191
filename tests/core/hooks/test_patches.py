"""How a feature is installed, left out and taken back, with a made-up library."""

import contextlib
import gc
import inspect
import subprocess
import sys
import weakref
from types import ModuleType

import pytest

from zrun.core.errors import UsageError
from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.hooks.parameters import PARAMETERS, has_parameters
from zrun.core.hooks.table import FEATURES, Feature, Hook, names
from zrun.core.ipc.settings import RankSettings
from zrun.watch.hook_installer import install_feature
from zrun.watch.rank.context import RankContext

LIBRARY = """
__version__ = "1.2"
def save(value): return value
class Engine:
    def step(self, size=1): return size
    def report(self): return 0
"""
HOOKS = (
    Hook("save", ""),
    Hook("Engine.step", ""),
    Hook("Engine.report", "", required=False),
    Hook("Engine.newer", "", required=False, versions=">=2"),
)


def plus_one(original, *args, **kwargs):
    return original(*args, **kwargs) + 1


def install(acquired, _rank):
    for hook in HOOKS:
        acquired.around(hook.target, plus_one)
    if hasattr(acquired.module, "broken"):
        raise KeyError("odd")


@pytest.fixture
def library(monkeypatch):
    module = ModuleType("library")
    exec(LIBRARY, vars(module))
    monkeypatch.setitem(sys.modules, "library", module)
    monkeypatch.setitem(sys.modules, "zrun.made_up", sys.modules[__name__])
    monkeypatch.setitem(FEATURES, "first", Feature("first", ("library",), "made_up:install", "it is lost", HOOKS))
    monkeypatch.setitem(FEATURES, "second", Feature("second", ("library",), None, "so is this", (), needs=("first",)))
    monkeypatch.setattr(patches, "_process", [])
    return module


def start(library, *disabled):
    """Return what the three functions now give, and the warnings."""
    warnings = []
    patches.configure(disabled, warnings.append)
    for _ in range(2):
        install_feature(RankContext(0, 1, 1, RankSettings()), FEATURES["first"], library)
    engine = library.Engine()
    calls = (lambda: library.save(0), lambda: engine.step(0), getattr(engine, "report", lambda: None))
    return [call() for call in calls], warnings


def test_each_target_is_wrapped_once_and_looks_the_same(library):
    assert start(library) == ([1, 1, 1], [])
    assert (library.Engine.step.__name__, str(inspect.signature(library.Engine.step))) == ("step", "(self, size=1)")


@pytest.mark.parametrize("change", ["missing", "static"])
def test_without_a_required_target_nothing_is_wrapped_and_there_is_one_warning(library, change):
    engine = library.Engine
    step = engine.step
    del engine.step
    if change == "static":
        engine.step = staticmethod(step)
    warnings = []
    patches.configure((), warnings.append)
    assert [patches.acquire(name) for name in ("first", "first", "second")] == [None] * 3
    assert warnings == ["first is off because library 1.2 lacks Engine.step: it is lost"]


def test_a_target_with_other_parameters_counts_as_missing(library, monkeypatch):
    monkeypatch.setitem(PARAMETERS, "library.Engine.step", "_")
    assert start(library) == ([0, 0, 0], ["first is off because library 1.2 lacks Engine.step(_): it is lost"])


@pytest.mark.parametrize(
    ("parameters", "expected", "fits"),
    [
        ("self, index", "_, _", True),
        ("self", "_, _", False),
        ("self, index, more=0", "_, _", False),
        ("self, index, *, more=0", "_, _", False),
        ("self, args, state, control", "_, args, state, ...", True),
        ("self, state, args, control", "_, args, state, ...", False),
        ("self, *, args, state", "_, args, state, ...", False),
        ("self, *args, **kwargs", "_, _", True),
    ],
)
def test_parameters_fit_by_position_and_name(parameters, expected, fits):
    assert has_parameters(eval(f"lambda {parameters}: None"), expected) is fits


def test_parameters_are_listed_only_for_declared_targets():
    assert PARAMETERS.keys() <= set(names())


def fails_before(_):
    raise KeyError("odd")


def fails_before_the_yield(_):
    raise KeyError("odd")
    yield


def fails_after(_):
    yield
    raise KeyError("odd")


def takes_other_arguments():
    yield


@pytest.mark.parametrize("observer", [fails_before, fails_before_the_yield, fails_after, takes_other_arguments])
@pytest.mark.parametrize("error", [None, ValueError(), StopIteration(), KeyboardInterrupt()])
def test_if_an_observer_fails_the_call_runs_once_and_its_outcome_stands(library, observer, error):
    calls = []
    warnings = []

    def save(value):
        calls.append(value)
        if error is not None:
            raise error
        return value

    library.save = save
    patches.acquire("first").observe("save", observer, Guard("it", warnings.append))
    for value in (1, 2):
        if error is None:
            assert library.save(value) == value
        else:
            with pytest.raises(type(error)) as raised:
                library.save(value)
            assert raised.value is error
            assert error.__context__ is None
    assert calls == [1, 2]
    assert len(warnings) == 1


def test_an_observer_receives_the_outcome_unless_it_returns_early(library):
    seen = []

    def observer(value):
        if value != "ignored":
            result, error = yield
            seen.append((result, type(error)))

    library.save = int
    patches.acquire("first").observe("save", observer, Guard("it", pytest.fail))
    assert library.save("7") == 7
    for value in ("ignored", "bad"):
        with pytest.raises(ValueError, match=value):
            library.save(value)
    assert seen == [(7, type(None)), (None, ValueError)]


def test_an_observed_call_that_raises_leaves_no_cycle_that_holds_its_arguments(library):
    def observer(_):
        yield

    library.save = int
    patches.acquire("first").observe("save", observer, Guard("it", pytest.fail))
    engine = library.Engine()
    alive = weakref.ref(engine)
    gc.disable()
    try:
        with contextlib.suppress(TypeError):
            library.save(engine)
        del engine
        assert alive() is None
    finally:
        gc.enable()


def test_a_missing_optional_target_is_reported_and_the_others_are_wrapped(library):
    del library.Engine.report
    assert start(library) == ([1, 1, None], ["first is incomplete because library 1.2 lacks Engine.report"])


@pytest.mark.parametrize(
    ("name", "expected"),
    [("all", [0, 0, 0]), ("first", [0, 0, 0]), ("library.save", [0, 0, 0]), ("library.Engine.report", [1, 1, 0])],
)
def test_a_name_turns_off_a_feature_or_an_optional_hook(library, name, expected):
    assert name in names()
    assert start(library, name) == (expected, [])
    assert patches.is_on("second") == any(expected)


def test_an_installer_that_fails_leaves_nothing_behind(library):
    library.broken = True
    assert start(library) == ([0, 0, 0], ["first is off because of an error (KeyError: 'odd'): it is lost"])


def test_a_feature_that_the_script_asks_for_says_that_it_is_off(library):
    warnings = []
    patches.configure(["second"], warnings.append)
    with pytest.raises(UsageError, match="second is off, so so is this"):
        patches.require("second")
    assert warnings == ["second is off because of disable_hooks: so is this"]


def test_a_library_that_a_forked_child_imports_is_left_alone(library):
    install_feature(RankContext(0, 1, 1, RankSettings(), is_forked_child=True), FEATURES["first"], library)
    assert library.save(0) == 0


def test_renewing_wraps_only_the_wanted_targets_that_were_replaced_by_functions(library):
    patches.configure((), pytest.fail)
    install(acquired := patches.acquire("first", library), None)
    engine = library.Engine()
    library.Engine.step = lambda _, size: 10 * size
    library.Engine.report = staticmethod(lambda: 5)
    library.save = lambda value: value
    for _ in range(2):
        acquired.rewrap_replaced(lambda target: target.startswith("Engine."))
    assert (engine.step(1), engine.report(), library.save(0)) == (11, 5, 0)


def test_an_undeclared_target_is_refused(library):
    with pytest.raises(KeyError):
        patches.acquire("first").around("Engine.__init__", plus_one)


def test_removing_restores_imported_names_and_instances_but_not_over_a_later_patch(library, monkeypatch):
    monkeypatch.setitem(sys.modules, "user", user := ModuleType("user"))
    user.save, engine, acquired = library.save, library.Engine(), patches.acquire("first")
    acquired.around("save", plus_one)
    acquired.around("Engine.step", plus_one, on=engine)
    acquired.around("Engine.report", plus_one)
    assert (user.save(0), engine.step(0), library.Engine().step(0)) == (1, 1, 0)
    library.Engine.report = lambda _: 7
    acquired.remove()
    assert (user.save(0), library.save(0), vars(engine), engine.report()) == (0, 0, {}, 7)


def test_the_audit_hook_is_silent_after_python_has_cleared_its_module():
    program = """
import sys
from zrun.core.hooks import audit_events
audit_events.listen("open", lambda *_: None)
audit_events._audit_listeners = None
sys.audit("open", "file", "r", 0)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
