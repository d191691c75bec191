"""Containers made of namespaces, with a volume that outlasts them. It needs root, and bindfs for a file server."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from tests.e2e.conftest import until

from zrun.core.host import procfs

BIN = Path(sys.executable).parent
HOSTS = ("box-a", "box-b", "box-c")
BINDFS = "bindfs -o attr_timeout=0,entry_timeout=0 volume {view}"


class Container:
    """A command as process 1. Its host name, pids, boot id, /dev/shm, HOME and temporary folder are its own."""

    def __init__(self, site: "Site", host: str, command: Sequence[str], view: str, variables: dict[str, str]) -> None:
        self.site = site
        self.host = host
        self.own = site.folder / f"container-{len(site.containers) + 1}"
        for name in ("home", "tmp"):
            (self.own / name).mkdir(parents=True)
        self._environment = {
            "PATH": f"{BIN}:{os.environ['PATH']}",
            "HOME": str(self.own / "home"),
            "TMPDIR": str(self.own / "tmp"),
            "HOSTNAME": host,
            "OMP_NUM_THREADS": "1",
            **variables,
        }
        setup = f"""
            set -e
            hostname {host}
            mount -t tmpfs shm /dev/shm
            cat /proc/sys/kernel/random/uuid > {self.own}/boot_id
            mount --bind {self.own}/boot_id /proc/sys/kernel/random/boot_id
            mount --bind {site.folder / view} {site.mount_point}
            mount --bind {self.own}/tmp {site.own_disk}
            cd {site.mount_point}
            exec {shlex.join(command)}
        """
        namespaces = ["unshare", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"]
        with (self.own / "output").open("w") as output:
            self.process = subprocess.Popen(
                [*site.enter, *namespaces, "sh", "-c", setup],
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    @property
    def output(self) -> str:
        return (self.own / "output").read_text(errors="replace")

    @property
    def steps(self) -> list[int]:
        """The steps that the script has logged under this host name."""
        return list(map(int, procfs.read_or_empty(self.site.volume / f"steps-{self.host}.log").split()))

    def wait_until(self, what: str, is_done: Callable[[], object], within_s: float = 90.0) -> None:
        with suppress(AssertionError):
            until(what, lambda: is_done() or self.process.poll() is not None, within_s)
        assert is_done(), f"{what}:\n{self.output}"

    def train(self, count: int) -> None:
        """Wait for that many further steps."""
        wanted = len(self.steps) + count
        self.wait_until(f"{count} steps on {self.host}", lambda: len(self.steps) >= wanted)

    def signal(self, number: int) -> None:
        os.kill(procfs.children(self.process.pid)[0], number)

    def signal_all(self, number: int) -> None:
        for pid in procfs.descendants(self.process.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def end(self) -> int:
        return self.process.wait(120)

    def kill(self) -> None:
        """Lose the container. The end of its first process has been awaited only once all the others are gone."""
        if self.process.poll() is None:
            with suppress(IndexError, ProcessLookupError):
                self.signal(signal.SIGKILL)
            self.process.send_signal(signal.SIGCONT)
            self.end()

    def run(self, *command: str) -> "subprocess.CompletedProcess[str]":
        """Like `docker exec`."""
        enter = ["nsenter", "--target", str(procfs.children(self.process.pid)[0]), "--all", "--wd"]
        return subprocess.run(
            [*enter, *command], env=self._environment, capture_output=True, text=True, timeout=120, check=False
        )


class Site:
    """A volume, and a network with only a loopback device. Every container has the volume at `mount_point`.

    Each of the `views` is the volume as a file server shows it to one client. Locks hold only within a view.
    The shell command `mount` makes a view, after `server` has run once.
    `own_disk` is a path at which each container has a folder of its own.
    """

    def __init__(self, folder: Path, views: Sequence[str] = (), mount: str = BINDFS, server: str = "") -> None:
        self.folder = folder
        self.volume = folder / "volume"
        self.mount_point = folder / "work"
        self.own_disk = folder / "scratch"
        self.containers: list[Container] = []
        for name in ("volume", "work", "scratch", *views):
            (folder / name).mkdir()
        (folder / "hosts").write_text(f"127.0.0.1 localhost {' '.join(HOSTS)}\n")

        setup = ["ip link set lo up", "mount --bind hosts /etc/hosts", server]
        setup += [*(mount.format(view=view) for view in views), "echo ready", "cat"]
        # The file servers and the mounts end with this process 1, which ends with its input.
        self._process = subprocess.Popen(
            ["unshare", "--net", "--mount", "--pid", "--fork", "sh", "-ec", "\n".join(setup)],
            cwd=folder,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == "ready\n"
        self.enter = ["nsenter", "--target", str(self._process.pid), "--net", "--mount"]

    def through(self, view: str) -> Path:
        """Return the path by which this process reaches a view."""
        return Path(f"/proc/{self._process.pid}/root{self.folder / view}")

    def start(self, host: str, *command: str, view: str = "volume", **variables: str) -> Container:
        self.containers.append(Container(self, host, command, view, variables))
        return self.containers[-1]

    def close(self) -> None:
        for container in self.containers:
            container.kill()
        self._process.communicate(timeout=60)
