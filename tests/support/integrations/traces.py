"""Reads what a framework's test job has recorded."""

import json

OFFLINE = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
PREEMPTED = 105


def traces(folder):
    """Every result that was ever written for a step, by case and rank."""
    found = {}
    for path in folder.glob("trace.*"):
        for line in path.read_text().splitlines():
            step, value = json.loads(line)
            found.setdefault((path.name, step), set()).add(json.dumps(value))
    return found


def outputs(folder):
    return sorted(str(path.relative_to(folder)) for path in (folder / "out").rglob("*"))


def resumes(job):
    return [(one["resumed_from"]["tier"], one["resumed_from"]["step"]) for one in job.verdict["attempts"][1:]]


def warnings(job, attempt=1):
    lines = [line["msg"] for rank in (0, 1) for line in job.log_lines(attempt, rank)]
    return [line for line in lines if "zrun: warning" in line]
