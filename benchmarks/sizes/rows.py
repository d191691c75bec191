"""What is timed on each project, and why the other commands and routes are not."""

from dataclasses import dataclass

JOB = "train-000001"
_API = "GET /api/jobs/{job}"


@dataclass(frozen=True)
class Project:
    """`name` is a function of projects.py, which gets `usual` or ten times that.

    A row is a command line, a request to the dashboard, or an expression of the Python API in which `job` is the run.
    The rows run in order, so those that change the project come last.
    """

    name: str
    usual: int
    unit: str
    rows: list[str]


PROJECTS = [
    Project(
        "log",
        10,
        "MB of logs",
        [
            "zrun logs",
            "zrun logs --tail 0",
            "zrun logs --grep absent",
            "zrun logs --first-error",
            "zrun bundle",
            "next(job.logs())",
            f"{_API}/logs",
            f"{_API}/logs?grep=absent",
        ],
    ),
    Project("ranks", 50, "ranks", ["zrun logs", f"{_API}/logs", f"{_API}/ranks", f"{_API}/nodes"]),
    Project(
        "steps",
        100_000,
        "steps",
        [
            "zrun status",
            "zrun events",
            "zrun events --tail 10",
            "zrun metrics",
            "zrun ls --metric loss",
            "zrun batches",
            f"{_API}/page",
            f"{_API}/series",
            f"{_API}/values?metric=loss&first=5000&last=5999",
            f"{_API}/events",
            f"{_API}/batches",
        ],
    ),
    Project(
        "attempts",
        30,
        "attempts",
        [
            "zrun status",
            "zrun describe",
            "zrun incidents",
            "zrun top --json",
            "zrun wait",
            "zrun logs --attempt all",
            "zrun batches",
            "zrun bundle",
            "job.status()",
            "job.wait()",
            "job.stop()",
            f"{_API}/page",
            _API,
            f"{_API}/describe",
            f"{_API}/incidents",
            f"{_API}/incidents/{{number}}",
            f"{_API}/attempts/{{number}}",
            f"{_API}/stacks?or_none=true",
            "zrun resume",
        ],
    ),
    Project(
        "repeats",
        100,
        "runs of one command",
        [
            "zrun ls",
            "zrun ls --all",
            "zrun status",
            "Job.find()",
            "GET /api/jobs",
            "GET /api/jobs?q=absent",
            "zrun run train.py",
            f"zrun rm --yes {JOB}",
            "zrun clean --yes --older-than 30d",
        ],
    ),
    Project(
        "sweep",
        100,
        "runs of a job file",
        ["zrun plan job.yaml --params 1B --world 8 --memory 80GB", "zrun launch job.yaml -- --seed=-1"],
    ),
    Project(
        "checkpoints",
        3,
        "checkpoints",
        [
            "zrun ckpt ls",
            "zrun ckpt verify",
            "zrun ckpt pin 1",
            "zrun ckpt unpin 1",
            f"{_API}/checkpoints",
            "zrun ckpt prune --last 1",
        ],
    ),
    Project("tensors", 1000, "tensors", ["zrun ckpt export --to exported", "zrun ckpt import --model model.pt"]),
    Project("weights", 50, "MB of weights", ["zrun ckpt export --to exported", "zrun ckpt import --model model.pt"]),
    Project("files", 10_000, "files", ["zrun run --max-restarts 1 train.py"]),
]

WITH_CHILDREN = {"zrun resume", "zrun run --max-restarts 1 train.py", "zrun ckpt import --model model.pt"}
"""These rows include the processes that they start, such as a job's coordinator, agent and ranks."""

NOT_TIMED = {
    "It reads nothing that grows": [
        *(f"zrun {name}" for name in ("init", "check", "render", "schema", "doctor", "drain", "token", "completion")),
        f"{_API}/settings",
    ],
    "It reads the status, and then asks a live job's ranks": [
        *(f"zrun {name}" for name in ("stop", "save", "restart", "stacks", "profile", "debug")),
        "job.save",
    ],
    "It starts or repeats what other rows time": [
        "zrun dashboard",
        "zrun drill",
        "submit",
        "GET /api/stream/page",
    ],
    "benchmarks/scale.py measures it": ["zrun coordinator", "zrun agent"],
}
