"""Provides this installation's zrun to an interpreter that has none, without any of the packages installed beside it.

Processes that outlive a job keep the parent folder on their path. So it is part of the installation, and no temporary
folder whose name another user could take.
"""
# ruff: noqa: PTH112, PTH118, PTH120 - pathlib must stay unloaded, because the user may have a module of that name

import os

# Go up from zrun/entry/rank-path/zrun/__init__.py to the real package, and look for submodules there.
_root = __file__
for _ in range(4):
    _root = os.path.dirname(_root)
__path__ = [_root]
if not os.path.isdir(os.path.join(_root, "worker")):  # a checkout, which has three source roots
    __path__ += [os.path.join(os.path.dirname(os.path.dirname(_root)), name, "zrun") for name in ("agent", "dashboard")]
