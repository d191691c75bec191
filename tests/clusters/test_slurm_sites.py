"""What zrun must get right for the settings that sites give Slurm."""

import shlex
import sys
from pathlib import Path

import pytest
from tests.clusters.login import SCRIPT

pytestmark = pytest.mark.long

ASKS_AT_TERM = """
import signal
from zrun.launch.supervisor import slurm_job
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
open("starts", "w").write("up")
signal.sigwait([signal.SIGTERM])
open("left", "w").write(str(slurm_job.seconds_until_kill()))
"""


def test_a_rank_stays_in_the_cgroup_that_slurm_has_given_it(login):
    """This Slurm creates none, so that is the test's own."""
    (login.folder / "train.py").write_text(f"open('cgroup', 'w').write(open('/proc/self/cgroup').read())\n{SCRIPT}")
    login.submit()
    login.finish()
    assert (login.folder / "cgroup").read_text() == Path("/proc/self/cgroup").read_text()


def test_under_grace_time_the_deadline_is_the_jobs_new_end(login, slurm):
    slurm.command("scontrol", "update", "PartitionName=main", "GraceTime=600")
    login.env |= {"SLURM_TIME_FORMAT": "relative", "TZ": "XYZ-9"}
    login.sbatch(f"#!/bin/bash\n#SBATCH --time=4:00:00\nsrun {shlex.join([sys.executable, '-c', ASKS_AT_TERM])}\n")
    login.admit()
    login.sbatch("#!/bin/bash\n#SBATCH --partition=urgent --nodes=3 --exclusive\ntrue\n")
    login.drain()
    assert slurm.kill_wait_s < float((login.folder / "left").read_text()) <= 600 + slurm.kill_wait_s
