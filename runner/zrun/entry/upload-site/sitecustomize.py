"""Keeps zrun's files out of the uploads of a Python program below a rank, such as `hf upload`.

core/command/injection.py puts this folder on the path. Unlike ../site/sitecustomize.py, this file takes nothing over,
and a process that does not import huggingface_hub imports nothing more than it would have. It may be any version of
Python, so this file keeps to the syntax that all of them have, and it must never raise.
"""
# ruff: noqa: ANN001, ANN202, ANN204, PTH118, PTH120
# mypy: allow-untyped-defs, allow-untyped-calls

import os
import sys

_FOLDER = os.path.dirname(__file__)
# This folder makes zrun importable in an interpreter that lacks it, without exposing any other package.
_RANK_PATH = os.path.join(os.path.dirname(_FOLDER), "rank-path")
_OLDEST_PYTHON = (3, 10)


class _UploadFinder:
    """Finds no module. It only notices the first import of huggingface_hub."""

    def __init__(self):
        self._noticed = False

    def find_spec(self, name, _path=None, _target=None):
        if name == "huggingface_hub" and not self._noticed:
            self._noticed = True
            _watch_uploads()


def _watch_uploads():
    path = sys.path[:]
    sys.path.append(_RANK_PATH)
    try:
        from zrun.watch.process import own_modules

        own_modules.avoid_users_modules()
        from zrun.watch import hub_uploads

        hub_uploads.watch()
    except Exception as error:
        warning = "zrun: warning: uploads from " + sys.executable + " may include run directories: " + repr(error)
        sys.stderr.write(warning + "\n")
    finally:
        sys.path[:] = path


def _restore_python_path():
    """Undo the preloaded library's change, which it makes again in each Python process below this one."""
    entries = [entry for entry in os.environ.get("PYTHONPATH", _FOLDER).split(":") if entry != _FOLDER]
    if entries:
        os.environ["PYTHONPATH"] = ":".join(entries)
    else:
        os.environ.pop("PYTHONPATH", None)


if "/zrun-keep-path-" in os.environ.get("LD_PRELOAD", ""):
    _restore_python_path()

# Step out of the way, so that importing `sitecustomize` again finds the next module of that name.
sys.path[:] = [entry for entry in sys.path if entry != _FOLDER]
_this = sys.modules.pop(__name__)
try:
    __import__(__name__)  # the user's own, which this file has hidden
except ImportError as _error:
    # It is no error that the user has no such module. An import that fails inside their module is one.
    if __name__ not in str(_error):
        raise
finally:
    sys.modules.setdefault(__name__, _this)
    if sys.version_info >= _OLDEST_PYTHON:
        sys.meta_path.insert(0, _UploadFinder())
