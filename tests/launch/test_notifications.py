"""`notify` reports what happens to the launches of a command."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from tests.clusters.conftest import slurm
from tests.e2e.conftest import make_job

__all__ = ["make_job", "slurm"]
pytestmark = pytest.mark.cold

NOTIFY = "[{on: [restarted, failed, succeeded], url_secret: CHAT_URL}]"
RESTART = "{rules: [{match: {regex: data set}, do: fail}]}"
TRAIN = """
import os, signal, time, torch
assert "CHAT_URL" not in os.environ
if os.environ["ZRUN_ATTEMPT"] == "1":
    os.kill(os.getpid(), signal.SIGKILL)

optimizer = torch.optim.SGD([weight := torch.ones(1, requires_grad=True)], lr=0.1)
while not os.path.exists("notified"):
    weight.sum().backward()
    optimizer.step()
    time.sleep(0.1)
raise ValueError("no such data set")
"""
TOOL = "import subprocess; subprocess.run(['torchrun', 'train.py'])"


@pytest.fixture
def chat():
    class Webhook(BaseHTTPRequestHandler):
        def do_POST(self):
            server.texts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["text"])
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Webhook) as server:
        server.texts = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def job(make_job, chat):
    job = make_job("train.py", env={"CHAT_URL": f"http://127.0.0.1:{chat.server_port}/private"})
    (job.folder / "train.py").write_text(TRAIN)
    (job.folder / "train.sh").write_text("torchrun train.py || true\n")
    (job.folder / "tool.py").write_text(TOOL)
    (job.folder / "job.yaml").write_text(f"name: toy\nrun: bash train.sh\nnotify: {NOTIFY}\nrestart: {RESTART}\n")
    return job


def check_messages(job, chat, expected):
    job.until("the message of the restart", lambda: chat.texts, 90)
    (job.folder / "notified").touch()
    assert job.finish() == 0, job.output()

    assert len(chat.texts) == len(expected), (chat.texts, job.output())
    assert all(part in text for part, text in zip(expected, chat.texts, strict=True)), chat.texts
    assert not [file for file in job.folder.glob("runs/**/*.json*") if job.env["CHAT_URL"] in file.read_text()]


def test_a_tool(job, chat):
    job.start("--set", "run=tool.py", "--set", "once_per_node=true")
    check_messages(job, chat, ["SIGKILL", "no such data set", "SUCCEEDED"])


def test_a_shell_script_on_two_nodes(job, chat, slurm):
    job.env["SLURM_CONF"] = slurm.env["SLURM_CONF"]
    job.start("--on", "slurm", "--set", "nodes=2", "--set", "preempt.grace=40s")
    check_messages(job, chat, ["SIGKILL", "no such data set", "SUCCEEDED"])


def test_a_shell_script_without_a_job_file(job, chat):
    job.in_background("--set", f"restart={RESTART}", "--set", f"notify={NOTIFY}", "bash", "train.sh")
    check_messages(job, chat, ["SIGKILL", "no such data set"])
