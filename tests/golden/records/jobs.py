"""Archives of failed jobs that are only read. Each has records that no job with a resume can have at little cost."""

import shutil
import socket
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.golden import failures, runs
from tests.null_gpu import build

from zrun.core.run_dir import RunFolder


@dataclass(frozen=True)
class RecordedJob:
    scripts: tuple[str, ...]
    fields: str
    needs_gpu: bool = False


JOBS = {
    "resized": RecordedJob(
        ("resized.py",),
        "run: resized.py\n"
        "checkpoint: {memory_every: 5 steps}\n"
        "restart: {rules: [{match: {regex: a bug}, do: fail}]}\n"
        "slurm: {time: 2h, options: --constraint=h100}\n",
        needs_gpu=True,
    ),
    "launch": RecordedJob(
        ("launch.sh", "paths.py"),
        "run: bash launch.sh\nrestart: {max_restarts: 0}\nnotify: [{on: [succeeded], url_secret: GOLDEN_WEBHOOK}]\n",
    ),
    "groups": RecordedJob(("groups.py",), "run: python groups.py\nonce_per_node: true\nrestart: {max_restarts: 0}\n"),
    "variables": RecordedJob(
        ("variables.py",),
        "run: variables.py\ncheckpoint: {every: 6 steps, memory_every: off}\nrestart: {max_restarts: 0}\n",
    ),
    "offsets": RecordedJob(
        ("offsets.py",), "run: offsets.py\ncheckpoint: {memory_every: 6 steps}\nrestart: {max_restarts: 0}\n"
    ),
}
_SCRIPTS = Path(__file__).parents[1] / "scripts" / "records"


def record(name, archive):
    job = JOBS[name]
    with tempfile.TemporaryDirectory() as temporary, socket.create_server(("127.0.0.1", 0)) as webhook:
        folder = Path(temporary, "failed")
        folder.mkdir()
        for script in job.scripts:
            shutil.copy(_SCRIPTS / script, folder)
        (folder / "job.yaml").write_text(f"name: golden\nnproc_per_node: 1\nstandby: {{enabled: false}}\n{job.fields}")

        variables = {"GOLDEN_WEBHOOK": f"http://127.0.0.1:{webhook.getsockname()[1]}/unused"}
        placeholders = {}
        if job.needs_gpu:
            variables = build.computing_variables()
            placeholders = {str(build.packages(build.NEWEST)): "/GOLDEN_PACKAGES"}
        assert runs.launch(folder, variables) == 100

        for root in folder.glob("runs/*-*"):
            failures.drop_what_is_of_the_machine(RunFolder(root))
            runs.substitute_in_run(root, placeholders)
        runs.pack(folder, archive)
