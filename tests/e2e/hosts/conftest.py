"""Machines as network namespaces on a switch of their own: each with its agent, one more for coordinator and people.

`make_hosts("a", "b")` starts them all. Links go down, the switch breaks in two, packets are dropped, power is cut. No
packet leaves these namespaces; the file system is one, as on a cluster that shares its folders.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from pathlib import Path
from typing import Any, cast

import pytest
from tests.e2e.conftest import until
from tests.e2e.two_agents.conftest import HEAD, LONG_S, Cluster, clusters_in

NET = "10.77.0"
SWITCH = "switch"
_numbers = count()


class Hosts(Cluster):
    """A cluster whose machines can be parted."""

    def __init__(self, folder: Path, env: dict[str, str], names: tuple[str, ...]) -> None:
        self._mark = f"zrun-{os.getpid()}-{next(_numbers)}"
        self.addresses = {name: f"{NET}.{number}" for number, name in enumerate((HEAD, *names), 1)}
        super().__init__(folder, env, listen=("--host", self.addresses[HEAD], "--plain-http"))
        _run("ip", "netns", "add", self.space(SWITCH))
        for side in ("near", "far"):
            self._ip(SWITCH, "link", "add", side, "type", "bridge")
            self._ip(SWITCH, "link", "set", side, "up")
        for name in self.addresses:
            self._plug_in(name)

    def _plug_in(self, name: str) -> None:
        _run("ip", "netns", "add", self.space(name))
        self._ip(SWITCH, "link", "add", f"to-{name}", "type", "veth", "peer", "name", "eth0", "netns", self.space(name))
        self._ip(SWITCH, "link", "set", f"to-{name}", "master", "near", "up")
        self._ip(name, "address", "add", f"{self.addresses[name]}/24", "dev", "eth0")
        for link in ("lo", "eth0"):
            self._ip(name, "link", "set", link, "up")

    def space(self, name: str) -> str:
        return f"{self._mark}-{name}"

    def _ip(self, name: str, *arguments: str) -> None:
        _run("ip", "-n", self.space(name), *arguments)

    def inside(self, machine: str) -> list[str]:
        return ["nsenter", f"--net=/run/netns/{self.space(machine)}"]

    def all_here(self) -> None:
        """Wait for every agent, where a job would begin with fewer."""
        until("all agents connected", lambda: all(self.events(name, "connected") for name in self.agents), LONG_S)

    # -- what can happen to them

    def unplug(self, name: str) -> None:
        self._ip(SWITCH, "link", "set", f"to-{name}", "down")

    def plug(self, name: str) -> None:
        self._ip(SWITCH, "link", "set", f"to-{name}", "up")

    def move(self, names: Iterable[str], side: str) -> None:
        """To the `far` or `near` half of the switch, between which nothing passes."""
        commands = "".join(f"link set to-{name} master {side}\n" for name in names)  # one by one would separate them
        subprocess.run(["ip", "-n", self.space(SWITCH), "-batch", "-"], input=commands, text=True, check=True)

    def drop(self, name: str, rule: str) -> None:
        """By the machine's own packet filter: what it sends that fits `rule`."""
        inside = self.inside(name)
        _run(*inside, "nft", "add table inet test; add chain inet test out { type filter hook output priority 0; }")
        _run(*inside, "nft", f"add rule inet test out {rule} drop")

    def signal_all(self, name: str, number: signal.Signals) -> None:
        """Every process of the machine."""
        for pid in self.pids(name):
            try:
                os.kill(pid, number)
            except ProcessLookupError:
                continue

    def pids(self, name: str) -> list[int]:
        return [int(pid) for pid in _run("ip", "netns", "pids", self.space(name)).split()]

    def cut_power(self, name: str) -> None:
        """Nobody hears a word of it; what was in its memory is gone."""
        self.unplug(name)

        def dark() -> bool:
            self.signal_all(name, signal.SIGKILL)
            return not self.pids(name)

        until(f"no process left on {name}", dark, 20)
        for boot in {str(line["boot"]) for line in self.events(name, "") if "boot" in line}:
            for path in Path("/dev/shm").glob(f"zrun-*-{boot[:4]}"):
                shutil.rmtree(path)

    def power_on(self, name: str) -> None:
        self.plug(name)
        self.start_agent(name)

    def tell(self, what: str, **body: Any) -> None:
        """POST to the coordinator about the job, as a scheduler's hook would."""
        text = (
            "import json, os, sys, urllib.request as u\n"
            "token = open(os.environ['ZRUN_TOKEN_FILE']).read().strip()\n"
            "head = {'Authorization': 'Bearer ' + token, 'Content-Type': 'application/json'}\n"
            "u.urlopen(u.Request(os.environ['ZRUN_COORDINATOR'] + sys.argv[1], sys.argv[2].encode(), head))"
        )
        command = [*self.inside(HEAD), sys.executable, "-c", text, f"/api/jobs/toy/{what}", json.dumps(body)]
        subprocess.run(command, env=self.env, check=True, timeout=60)

    def end(self) -> None:
        for name in self.addresses:
            self.plug(name)
        super().end()
        for name in (*self.addresses, SWITCH):
            self.signal_all(name, signal.SIGKILL)
            _run("ip", "netns", "delete", self.space(name))


def _run(*command: str) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=30).stdout


@pytest.fixture
def make_hosts(tmp_path: Path) -> Iterator[Callable[..., Hosts]]:
    """`make_hosts("a", "b", later="c")`: agents of a and b are connected soon, c stands there without one."""
    yield from cast("Iterator[Callable[..., Hosts]]", clusters_in(tmp_path, Hosts))
