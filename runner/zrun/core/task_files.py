"""The files that a run directory has for the tasks of srun. See worker/command/tasks for the design."""

from pathlib import Path

from zrun.core.run_dir import RunFolder


def join_records(folder: RunFolder) -> Path:
    """In a joined job, the folder with what its tasks need to start as one job again."""
    return folder.root / "tasks"


def task_number_file(folder: RunFolder) -> Path:
    """In the own job of one of several tasks, the file with its SLURM_PROCID."""
    return folder.root / "task-number"
