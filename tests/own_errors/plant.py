"""Runs a rank in which every function of some of zrun's modules raises from some moment on, as a bug there would.

$PLANT is `MOMENT MODULE...`, and `MODULE:FUNCTION` plants in one function only.
If it is `record`, the rank lists the modules that it calls after each moment instead.
"""

import atexit
import importlib
import os
import runpy
import sys
from pathlib import Path
from types import CodeType, FunctionType

MESSAGE = "planted defect"
_BODY = """
def enclosing({variables}):
    def body(*_args, **_kwargs):
        {variables}
        __import__("posix").mkfifo({mark!r} + str(__import__("time").time_ns()))
        raise AttributeError({message!r})
"""
_called = {}
"""By moment, the modules that have been called since."""


def reach(moment):
    planted_moment, *modules = os.environ["PLANT"].split(" ")
    if planted_moment == "record":
        # A module that is first called after the start needs no point of its own there.
        if moment == "set-up":
            _called["start"] = frozenset(_called["start"])
        _called[moment] = set()
        sys.setprofile(_record)
    elif moment == planted_moment:
        # All are imported first, since an import may call a function of another.
        targets = [(importlib.import_module(name.partition(":")[0]), name.partition(":")[2]) for name in modules]
        for module, function_name in targets:
            _plant(module, function_name)


def _record(frame, event, _argument):
    name = frame.f_globals.get("__name__", "")
    if event == "call" and name.startswith("zrun.") and frame.f_code.co_name != "<module>":
        for modules in _called.values():
            if isinstance(modules, set):
                modules.add(name)


def _functions(module):
    """Yield its functions and methods, except those of the classes that stand in for a part that is off."""
    for value in vars(module).values():
        is_class = isinstance(value, type) and not value.__name__.startswith("No")
        for member in vars(value).values() if is_class else [value]:
            function = getattr(member, "fget", None) or getattr(member, "__func__", member)
            function = getattr(function, "__wrapped__", function)
            if type(function) is FunctionType and function.__code__.co_filename == module.__file__:
                yield function


def _plant(module, function_name):
    """Each function keeps its name, its file and its globals, so that the traceback ends in the module's own frame."""
    for function in list(_functions(module)):
        if function_name and function.__qualname__ != function_name:
            continue
        code = function.__code__
        source = _BODY.format(
            variables=", ".join(code.co_freevars), mark=str(Path("reached").absolute()), message=MESSAGE
        )
        body = _inner_code(_inner_code(compile(source, code.co_filename, "exec")))
        function.__code__ = body.replace(co_name=code.co_name, co_firstlineno=code.co_firstlineno)


def _inner_code(code):
    return next(constant for constant in code.co_consts if isinstance(constant, CodeType))


def _exit():
    """End the rank without Python's teardown, which would take longer than the training."""
    sys.setprofile(None)
    for moment, modules in _called.items():
        Path(f"called-{os.environ['RANK']}-{moment}").write_text("\n".join(sorted(modules)))
    sys.stderr.flush()
    os._exit(0)


def main():
    atexit.register(_exit)
    reach("start")
    if os.environ.get("ZRUN_JOB"):
        runpy.run_module("zrun.worker", run_name="__main__")
    else:
        sys.argv.pop(0)
        runpy.run_path(sys.argv[0], run_name="__main__")
