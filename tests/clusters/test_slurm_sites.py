"""What zrun must get right for the settings that sites give Slurm."""

import shlex
import sys

import pytest
from tests.e2e.conftest import ZRUN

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
    (login.folder / "train.py").write_text("open('of-rank', 'w').write(open('/proc/self/cgroup').read())")
    task = f"cat /proc/self/cgroup > of-task; exec {shlex.join(ZRUN)} --nproc-per-node 1 train.py"
    login.sbatch(f"#!/bin/bash\nsrun sh -c {shlex.quote(task)}\n")
    login.finish()
    assert (login.folder / "of-rank").read_text() == (login.folder / "of-task").read_text()


def test_under_grace_time_the_deadline_is_the_jobs_new_end(login, slurm):
    slurm.command("scontrol", "update", "PartitionName=main", "GraceTime=600")
    login.env |= {"SLURM_TIME_FORMAT": "relative", "TZ": "XYZ-9"}
    login.sbatch(f"#!/bin/bash\n#SBATCH --time=4:00:00\nsrun {shlex.join([sys.executable, '-c', ASKS_AT_TERM])}\n")
    login.admit()
    login.sbatch("#!/bin/bash\n#SBATCH --partition=urgent --nodes=3 --exclusive\ntrue\n")
    login.drain()
    assert slurm.kill_wait_s < float((login.folder / "left").read_text()) <= 600 + slurm.kill_wait_s
