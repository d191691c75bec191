"""Masks the ports and the names of machines in a value, which may differ each time that a training is launched."""

import ipaddress
import re
import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from zrun.spec.identity.allocation import Allocation

_PORT: Final = re.compile(r"""((?<![a-z])port["']?\s*[=:\s]\s*["']?)\d{4,5}(?![\w.])""", re.IGNORECASE)
"""Matches `port=29500`, `port 29500` or `"port": 29500`. Group 1 is all that precedes the number."""
_ADDRESS: Final = re.compile(r"(?<![\w.-])(?P<scheme>tcp://)?(?P<host>[\w.-]+|\[[\da-f:]+\]):\d{4,5}(?![\w.])")
"""Matches `HOST:PORT`, with or without `tcp://`."""
_IP_ADDRESS: Final = re.compile(r"(?<![\w.])\d{1,3}(\.\d{1,3}){3}(?![\w.])")


class Addresses:
    """Knows this machine, and those of the Slurm allocation that the environment `variables` describe."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        host_name = socket.gethostname()
        machines = (variables.get("MASTER_ADDR"), variables.get("SLURM_JOB_NODELIST"))
        self._machines = {"localhost", host_name, host_name.partition(".")[0], *filter(None, machines)}
        self._node_list = variables.get("SLURM_JOB_NODELIST", "")
        self._allocation = Allocation(self._node_list)

    def without_ports(self, text: str) -> str:
        """Mask ports and rendezvous addresses: `tcp://HOST:PORT`, and `HOST:PORT` for one of the job's machines.

        Other text of that form stays, such as `shard:5000` or the address of another server.
        """

        def mask(address: re.Match[str]) -> str:
            return "<address>" if address["scheme"] or self.is_machine(address["host"].strip("[]")) else address[0]

        return _ADDRESS.sub(mask, _PORT.sub(r"\1<port>", text))

    def without_nodes(self, text: str) -> str:
        """Mask the names of the allocation's nodes, and this machine's addresses.

        A batch script may export a whole command line, with the name or the address of its first node in it.
        """
        if not self._node_list:
            return text
        text = _IP_ADDRESS.sub(lambda address: "<machine>" if self.is_machine(address[0]) else address[0], text)
        return self._allocation.mask(text)

    def is_machine(self, name: str) -> bool:
        """Whether `name` is a name or address of this machine, or the value of MASTER_ADDR or SLURM_JOB_NODELIST."""
        if name in self._machines:
            return True
        with suppress(ValueError, OSError):
            family = socket.AF_INET6 if ipaddress.ip_address(name).version == 6 else socket.AF_INET
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.bind((name, 0))  # possible only with one of this machine's own addresses
            return True
        return False
