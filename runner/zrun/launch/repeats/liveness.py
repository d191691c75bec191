"""Finds out whether an earlier run still has processes, which may be on another machine."""

from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.launch.holders import coordinator_answers, is_in_use
from zrun.launch.past_runs import StoredRun
from zrun.launch.supervisor import backend, slurm_job
from zrun.launch.supervisor.slurm_job import SlurmJob


def has_processes(folder: RunFolder, own_slurm: SlurmJob | None, own_port: int) -> bool:
    """Ask the run's coordinator, then Slurm, and then the supervisor's lock and leases.

    `own_slurm` is the Slurm job of the command that asks. `own_port` is where that will await other nodes, or 0.
    """
    run = StoredRun(folder)
    if run.state in FINAL:
        return False
    if coordinator_answers(folder):
        return True

    slurm_of_run = run.slurm
    is_in_other_slurm_job = slurm_of_run is not None and (own_slurm is None or slurm_of_run.id != own_slurm.id)
    if slurm_of_run and is_in_other_slurm_job and (running := slurm_job.is_running(slurm_of_run)) is not None:
        return running  # Slurm's answer also holds where the nodes do not see each other's locks

    # There is one exception outside Slurm. If the run has started on the port that this command is about to use, then
    # its coordinator would have answered above, unless this command replaces it. So the command waits for the run.
    run_backend = backend.read(folder)
    has_started = run.state not in ("", JobState.PENDING)
    has_its_port = bool(own_port) and own_port in (run_backend.port, run_backend.referral_port)
    return is_in_use(folder) and not (has_started and own_slurm is None and has_its_port)
