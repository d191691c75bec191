"""`notify` reports what happens to the launches of a command."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from tests.e2e.conftest import make_job

__all__ = ["make_job"]
pytestmark = pytest.mark.cold

NOTIFY = "[{on: [restarted, failed, succeeded], url_secret: CHAT_URL}]"
TRAIN = """
import os, signal
assert "CHAT_URL" not in os.environ
if os.environ["ZRUN_ATTEMPT"] == "1":
    os.kill(os.getpid(), signal.SIGKILL)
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


@pytest.mark.parametrize("form", ["shell script", "tool", "in front"])
def test_the_failure_of_a_launch_is_reported_with_its_cause(make_job, chat, form):
    job = make_job("train.py", env={"CHAT_URL": f"http://127.0.0.1:{chat.server_port}/private"})
    (job.folder / "train.py").write_text(TRAIN)
    (job.folder / "train.sh").write_text("torchrun train.py || true\n")
    (job.folder / "tool.py").write_text(TOOL)
    run = "tool.py\nonce_per_node: true" if form == "tool" else "bash train.sh"
    (job.folder / "job.yaml").write_text(f"name: toy\nrun: {run}\nnotify: {NOTIFY}\nrestart: {{max_restarts: 1}}\n")

    if form == "in front":
        job.in_background("--max-restarts=1", "--set", f"notify={NOTIFY}", "bash", "train.sh")
    else:
        job.start()
    assert job.finish() == 0, job.output()

    expected = ["SIGKILL", "no such data set"] if form == "in front" else ["SIGKILL", "no such data set", "SUCCEEDED"]
    assert len(chat.texts) == len(expected), (chat.texts, job.output())
    assert all(part in text for part, text in zip(expected, chat.texts, strict=True)), chat.texts
    assert not [file for file in job.folder.glob("runs/**/*.json*") if job.env["CHAT_URL"] in file.read_text()]
