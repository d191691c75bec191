"""Finds out whether an earlier run still has processes, which may be on another machine."""

from zrun.client.lookup import coordinator_responds, is_supervised
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.launch.past_runs import StoredRun
from zrun.launch.supervisor import backend, slurm_job
from zrun.launch.supervisor.slurm_job import SlurmJob


def has_processes(folder: RunFolder, own_slurm: SlurmJob | None, own_port: int) -> bool:
    """Ask the run's coordinator, then Slurm, and then the supervisor's lock.

    `own_slurm` is the Slurm job of the command that asks. `own_port` is where that will await other nodes, or 0.
    """
    run = StoredRun(folder)
    if run.state in FINAL:
        return False
    if coordinator_responds(folder):
        return True

    slurm_of_run = run.slurm
    is_in_other_slurm_job = slurm_of_run is not None and (own_slurm is None or slurm_of_run.id != own_slurm.id)
    if slurm_of_run and is_in_other_slurm_job and (running := slurm_job.is_running(slurm_of_run)) is not None:
        return running  # Slurm's answer also holds where the nodes do not see each other's locks

    # The supervisor's lock normally decides. But a file server keeps the lock of a failed machine for a while, so there
    # is one exception outside Slurm. If the run has started on the port that this command is about to use, then a live
    # coordinator would have answered above. The lock is therefore taken to be stale.
    run_backend = backend.read(folder)
    has_started = run.state not in ("", JobState.PENDING)
    has_its_port = bool(own_port) and own_port in (run_backend.port, run_backend.referral_port)
    return is_supervised(folder) and not (has_started and own_slurm is None and has_its_port)
