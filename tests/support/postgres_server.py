"""A real PostgreSQL server for tests: a cluster of its own in a temporary folder, on a free port, never as root."""

import os
import pwd
import shutil
import socket
import subprocess
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from tests.support.servers import free_ports, listening


def programs() -> Path:
    """The newest installed version's. Raises LookupError."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: int(path.parts[-3]))
    on_path = shutil.which("initdb")
    if not found and not on_path:
        raise LookupError("no PostgreSQL here; ./tests/run installs it")
    return found[-1].parent if found else Path(str(on_path)).parent


class Postgres:
    def __init__(self) -> None:
        self._bin = programs()
        self._user = "postgres" if os.geteuid() == 0 else None  # the server refuses to run as root
        self.folder = Path(tempfile.mkdtemp(prefix="zrun-pg-"))
        if self._user:
            shutil.chown(self.folder, self._user)
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self.port = probe.getsockname()[1]
        name = pwd.getpwuid(os.geteuid()).pw_name if self._user is None else self._user
        self.url = f"postgresql://{name}@127.0.0.1:{self.port}/postgres"
        self._run("initdb", "-D", str(self.data), "--auth", "trust", "--no-sync", "--encoding", "UTF8", "--locale", "C")
        self.start()

    @property
    def data(self) -> Path:
        return self.folder / "data"

    def start(self) -> None:
        options = f"-p {self.port} -c listen_addresses=127.0.0.1 -k {self.folder} -c fsync=off"
        self._run(
            "pg_ctl", "-D", str(self.data), "-l", str(self.folder / "log"), "-w", "-t", "120", "-o", options, "start"
        )

    def stop(self) -> None:
        """At once, as by a crash."""
        self._run("pg_ctl", "-D", str(self.data), "-m", "immediate", "-w", "stop")

    def close(self) -> None:
        if (self.data / "postmaster.pid").exists():
            self.stop()
        shutil.rmtree(self.folder, ignore_errors=True)

    @contextmanager
    def pgbouncer(self, mode: str, settings: str = ""):
        """Yield the URL of a PgBouncer in front of this server, without a database name."""
        [port] = free_ports(1)
        user = self._user or pwd.getpwuid(os.geteuid()).pw_name
        config = self.folder / f"pgbouncer-{port}.ini"
        config.write_text(
            f"[databases]\n* = host=127.0.0.1 port={self.port} user={user}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            f"auth_type = any\npool_mode = {mode}\n{settings}\n"
        )
        command = ["pgbouncer", *(["-u", user] if self._user else []), str(config)]
        env = {"PATH": f"{os.environ['PATH']}:/usr/sbin"}
        with listening(command, port, config.with_suffix(".log"), env):
            yield f"postgresql://{user}@127.0.0.1:{port}"

    def _run(self, program: str, *arguments: str) -> None:
        done = subprocess.run(
            [str(self._bin / program), *arguments],
            user=self._user,
            cwd="/",
            capture_output=True,
            text=True,
            check=False,
            env={"PATH": os.environ["PATH"], "LC_ALL": "C"},
        )
        assert done.returncode == 0, done.stdout + done.stderr


if __name__ == "__main__":
    server = Postgres()
    print(server.url, flush=True)
    try:
        while True:
            time.sleep(3600)
    finally:
        server.close()
