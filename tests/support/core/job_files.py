"""Loads a job file from its text."""

from zrun.spec.load import load_job


def load(folder, text):
    (folder / "job.yaml").write_text(text)
    return load_job(folder / "job.yaml", on_this_machine=False)
