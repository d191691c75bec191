"""A local server that receives webhooks."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


class Channel:
    """Takes what is posted; answers with `answers` first, then 200."""

    def __init__(self, *answers: int) -> None:
        self.answers = list(answers)
        self.posts: list[dict[str, Any]] = []
        self.came = threading.Condition()
        channel = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["content-length"])))
                with channel.came:
                    code = channel.answers.pop(0) if channel.answers else 200
                    if code == 200:
                        channel.posts.append({"path": self.path, **body})
                        channel.came.notify_all()
                self.send_response(code)
                self.end_headers()
                self.wfile.write(b"ok" if code == 200 else b"not now")

            def log_message(self, *_args: Any) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server.server_port}/services/T1/s3cret-part"
        self.thread = threading.Thread(target=self.server.serve_forever)
        self.thread.start()

    def wait(self, count: int) -> list[dict[str, Any]]:
        with self.came:
            assert self.came.wait_for(lambda: len(self.posts) >= count, 600), self.posts
            return list(self.posts)

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()
        self.thread.join()
