"""A file system and an HTTP server that serve files, and that a test can make fail.

The file system is a FUSE mount, so its errors come from the kernel as those of NFS do. It needs root. Its daemon is
this module, run as `python tests/support/outages.py SOURCE MOUNT`.
"""

import ctypes
import errno
import http.server
import os
import socket
import stat
import struct
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

LOOKUP, FORGET, GETATTR, OPEN, READ, RELEASE, INIT, INTERRUPT, BATCH_FORGET = 1, 2, 3, 14, 15, 18, 26, 36, 42
ROOT = 1
DIRECT_IO = 1
DETACH = 2
SWITCH = ".errno"


@dataclass
class Storage:
    """`path` shows the files in `source`, for reading."""

    source: Path
    path: Path
    daemon: subprocess.Popen

    def fail(self, number):
        (self.source / f"{SWITCH}.new").write_text(str(number))
        (self.source / f"{SWITCH}.new").replace(self.source / SWITCH)

    def recover(self):
        (self.source / SWITCH).unlink()


@contextmanager
def mounted_storage(folder):
    source, path = folder / "stored", folder / "mounted"
    source.mkdir()
    path.mkdir()
    with subprocess.Popen([sys.executable, "-I", __file__, source, path], stdout=subprocess.PIPE) as daemon:
        try:
            assert daemon.stdout.readline(), "the file system could not be mounted"
            yield Storage(source, path, daemon)
        finally:
            daemon.kill()
            ctypes.CDLL(None).umount2(bytes(path), DETACH)


def _attributes(node, path):
    found = path.stat()
    mode = stat.S_IFMT(found.st_mode) | 0o555
    return struct.pack("=6Q10I", node, found.st_size, *[0] * 7, mode, 1, *[0] * 5)


def _answer(operation, node, body, paths):
    """Return the reply to a request, in the layout of linux/fuse.h. Nothing is cached. Raises OSError."""
    if operation == INIT:
        return struct.pack("=4I2HI40x", 7, 26, 0, 0, 0, 0, 4096)
    if operation == RELEASE:
        return b""
    if operation not in (LOOKUP, GETATTR, OPEN, READ):
        raise OSError(errno.ENOSYS, "")
    with suppress(FileNotFoundError):
        raise OSError(int((paths[ROOT] / SWITCH).read_text()), "")
    if operation == LOOKUP:
        path = paths[node] / os.fsdecode(body.partition(b"\0")[0])
        paths += [] if path in paths else [path]
        return struct.pack("=Q32x", paths.index(path)) + _attributes(paths.index(path), path)
    if operation == GETATTR:
        return bytes(16) + _attributes(node, paths[node])
    if operation == OPEN:
        return struct.pack("=QI4x", 0, DIRECT_IO)
    _, offset, size = struct.unpack_from("=QQI", body)
    return paths[node].read_bytes()[offset : offset + size]


def _serve_files(source, mount):
    device = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={device},rootmode=40000,user_id={os.getuid()},group_id={os.getgid()}"
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mount(b"outages", os.fsencode(mount), b"fuse", 0, options.encode()):
        sys.exit(os.strerror(ctypes.get_errno()))
    print("mounted", flush=True)
    paths = [None, Path(source)]
    while True:
        request = os.read(device, 1 << 17)
        _, operation, serial, node = struct.unpack_from("=IIQQ", request)
        if operation in (FORGET, INTERRUPT, BATCH_FORGET):
            continue
        try:
            number, reply = 0, _answer(operation, node, request[40:], paths)
        except OSError as error:
            number, reply = error.errno, b""
        with suppress(FileNotFoundError):  # the caller was killed
            os.write(device, struct.pack("=IiQ", 16 + len(reply), -number, serial) + reply)


class Server(http.server.ThreadingHTTPServer):
    """Answers any path with `body`. `fault` is an HTTP status, or "reset", "cut", "hang-up" or "silence"."""

    body = b"1234"
    fault = None

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.closing = threading.Event()


class _Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        fault, body = self.server.fault, self.server.body
        if fault == "reset":
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            os.close(self.connection.detach())
        elif fault == "silence":
            self.server.closing.wait()
        elif fault != "hang-up":
            self.send_response(fault if isinstance(fault, int) else 200)
            self.send_header("Content-Length", str(len(body) + (fault == "cut")))
            self.end_headers()
            self.wfile.write(body if self.command == "GET" else b"")

    do_HEAD = do_GET  # noqa: N815

    def log_message(self, *_):
        pass


@contextmanager
def running_server(tls=None):
    with Server() as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.closing.set()
            server.shutdown()


if __name__ == "__main__":
    _serve_files(*sys.argv[1:])
