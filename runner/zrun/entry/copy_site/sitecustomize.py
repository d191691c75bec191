"""Leads the search path of a job that runs in a copy of its project into that copy.

spec/copied_job.py puts this folder on PYTHONPATH. Python runs this file after it has read PYTHONPATH and the `.pth`
files of editable installs, so each entry is replaced in its place, and the order of the search stays as it is. It may
be any version of Python, so this file keeps to the syntax that all of them have, and it must never raise.
"""
# ruff: noqa: ANN001, ANN202, PTH110, PTH120
# mypy: allow-untyped-defs, allow-untyped-calls

import os
import sys

_FOLDER = os.path.dirname(__file__)
_PROJECT = os.environ.get("ZRUN_PROJECT", "")
_COPY = os.environ.get("ZRUN_PROJECT_COPY", "")


def _in_copy(path):
    """Return the counterpart of a path in the project. One that the copy only links to, such as `.venv`, stays."""
    real = os.path.realpath(path) + "/"
    if not (os.path.isabs(path) and real.startswith(_PROJECT + "/")):  # noqa: PTH117
        return path
    counterpart = os.path.normpath(_COPY + real[len(_PROJECT) :])
    is_copied = (os.path.realpath(counterpart) + "/").startswith(os.path.realpath(_COPY) + "/")
    # setuptools names a single module without its suffix.
    return counterpart if is_copied and (os.path.exists(counterpart) or os.path.exists(counterpart + ".py")) else path


def _redirect():
    sys.path[:] = [_in_copy(entry) for entry in sys.path]
    # Unless the project has a `src` folder, setuptools keeps an editable install's paths in a module.
    for name, module in list(sys.modules.items()):
        if name.startswith("__editable__"):
            packages = getattr(module, "MAPPING", {})
            packages.update({package: _in_copy(path) for package, path in packages.items()})
            for paths in getattr(module, "NAMESPACES", {}).values():
                paths[:] = [_in_copy(path) for path in paths]


# Step out of the way, so that importing `sitecustomize` again finds the next module of that name.
sys.path[:] = [entry for entry in sys.path if entry != _FOLDER]
if _PROJECT and _COPY:
    try:
        _redirect()
    except Exception as _error:
        sys.stderr.write(
            "zrun: warning: " + sys.executable + " may import from " + _PROJECT + ": " + repr(_error) + "\n"
        )
_this = sys.modules.pop(__name__)
try:
    __import__(__name__)  # the user's own, which this file has hidden
except ImportError as _error:
    # It is no error that the user has no such module. An import that fails inside their module is one.
    if __name__ not in str(_error):
        raise
finally:
    sys.modules.setdefault(__name__, _this)
