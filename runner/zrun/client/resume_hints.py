"""Tells the user how to resume a job that no longer runs. That depends on how the job was started."""

from zrun.client.slurm_standing import Standing
from zrun.client.stored import read_spec
from zrun.core.resume_advice import OBSERVED, repeat_command, same_command
from zrun.core.resume_point import ResumeKind
from zrun.core.run_dir import RunFolder
from zrun.decisions.views.decoding import StatusView


def suggest_resume(job: str, folder: RunFolder | None, verdict: StatusView, standing: Standing | None) -> str:
    """Return the advice. `standing` is what Slurm says of a run in a batch job, and overwrites the verdict's state."""
    if standing is not None:
        verdict["state"] = standing.state
    spec = read_spec(folder)
    if verdict["state"] == "SUCCEEDED":
        return f"it has SUCCEEDED; see `zrun describe {job}`"
    # Under --observe, zrun only reports, and so has saved nothing to resume from.
    if spec["observe"] and not verdict["checkpoints"]:
        return OBSERVED

    # A job that was made from a command line, and not from a job file, is resumed by repeating that line.
    if spec["torchrun"]:
        nodes = spec["nodes_max"]
        needs_resume_flag = verdict["state"] in {"STOPPED", "FAILED"} or spec["observe"]
        if needs_resume_flag:
            return f"to resume it, {repeat_command(job, nodes)}"
        resume_point = verdict["resume_point"]
        if resume_point is not None and resume_point["source"] == ResumeKind.START:  # there is no state to load
            return f"{same_command(nodes)}; the job will {resume_point['text']}"
        return repeat_command(job=None, nodes=nodes)  # without a job, the advice has no `--resume=JOB`

    # Without a `submission`, the batch script is the user's own.
    if standing is not None and standing.record["submission"] is None:
        return f"to resume it, {repeat_batch_script(job)}"
    return f"resume it with `zrun resume {job}`"


def repeat_batch_script(job: str) -> str:
    """Say how to resume a run of the user's own batch script. zrun knows neither its options nor its other work."""
    return f"add --resume={job} to zrun's options in your batch script, and submit that again"
