"""A warning during Python's teardown does not break the script's own `__del__`."""

import subprocess
import sys

SCRIPT = """
import os, pathlib
from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank.context import RankContext

rank = RankContext(0, 1, 1, RankSettings(), stderr_spool=pathlib.Path("log"))

class Writer:
    def __del__(self, warn=rank.warn, mkdir=os.mkdir):
        warn("a hook has failed")
        mkdir("result")

writer = Writer()
"""


def test_a_finalizer_goes_on_after_a_warning(tmp_path):
    subprocess.run([sys.executable, "-c", SCRIPT], cwd=tmp_path, check=True)
    assert (tmp_path / "result").exists()
