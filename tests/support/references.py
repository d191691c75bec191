"""Undisturbed runs under plain torchrun, which tests compare with. They are cached until something in them changes."""

import os
import sys

from tests.forking import starts
from tests.support.build_cache import cached, numerical_facts
from tests.support.repository import ROOT

VARIABLES = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}


def zrun_sources():
    return sorted([*ROOT.glob("agent/zrun/**/*.py"), *ROOT.glob("runner/zrun/**/*.py")])


def under_torchrun(script, arguments, nproc=2, *, uses_zrun=False):
    """Return the working directory of `torchrun script arguments`. Other tests share it, so only read it.

    The script must import none of its neighbours. With `uses_zrun`, any change to zrun runs it again.
    """

    def run(folder):
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={nproc}"]
        with starts.forked():
            done = starts.run([*torchrun, str(script), *arguments.split()], cwd=folder, env=os.environ | VARIABLES)
        assert done.returncode == 0, done.stderr

    sources = [script, *(zrun_sources() if uses_zrun else ())]
    return cached(f"torchrun-{script.stem}", sources, run, facts=[*numerical_facts(), arguments, nproc])
