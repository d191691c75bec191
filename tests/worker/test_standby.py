"""A standby prepares the compiler if the job uses it."""

import subprocess
import sys

import pytest

WARMS_COMPILER = """
import sys
from zrun.worker.standby import warm_compiler

warm_compiler()
assert "torch" not in sys.modules

import torch._inductor.compile_fx
from torch._inductor import codecache

warm_compiler()
codecache.build_code_hash = None  # hashing the sources again would now raise
assert codecache.torch_key()
"""


@pytest.mark.long
def test_inductors_cache_key_is_computed_in_advance_only_if_inductor_is_loaded():
    done = subprocess.run([sys.executable, "-c", WARMS_COMPILER], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
