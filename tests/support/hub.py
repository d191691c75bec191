"""A stand-in for the Hugging Face Hub on loopback, which notes the names of the files in each commit."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        listing = [{"type": "file", "path": name, "size": 1, "oid": "0" * 40} for name in self.server.stored]
        self._answer(listing if "/tree/" in self.path else {"id": "someone/tiny"})

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        repo = f"{self.server.url}/someone/tiny"
        answer = {"url": repo, "commitUrl": f"{repo}/commit/{'0' * 40}", "commitOid": "0" * 40}
        if "/preupload/" in self.path:
            files = json.loads(body)["files"]
            answer["files"] = [{"path": one["path"], "uploadMode": "regular", "shouldIgnore": False} for one in files]
        if "/commit/" in self.path:
            for item in map(json.loads, body.splitlines()):
                if item["key"] == "file":
                    self.server.stored.add(item["value"]["path"])
                if item["key"] == "deletedFile":
                    self.server.stored.remove(item["value"]["path"])
        self._answer(answer)

    def _answer(self, value):
        text = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *_):
        pass


@contextmanager
def serve_hub(home):
    """Yield the server. It has the set `stored`, and the `variables` that point a client at it."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.url = f"http://127.0.0.1:{server.server_port}"
        server.stored = set()
        server.variables = {
            "HF_ENDPOINT": server.url,
            "HF_HOME": str(home),
            "HF_TOKEN": "made-up",
            "HF_HUB_OFFLINE": "0",
            "HF_HUB_ETAG_TIMEOUT": "10",  # the default; httpcore2 overflows on a very large inherited one
            "TRANSFORMERS_OFFLINE": "0",
            "HF_HUB_DISABLE_XET": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "HF_HUB_DISABLE_UPDATE_CHECK": "1",
            "no_proxy": "127.0.0.1",
        }
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
