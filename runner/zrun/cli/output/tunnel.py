"""Says how to reach a dashboard from one's own machine, when zrun runs under Slurm or ssh."""

import socket
from urllib.parse import urlsplit

from zrun.core import env


def tunnel_advice(address: str) -> list[str]:
    """Return the line to print, if any. An https address is meant to be reached directly."""
    url = urlsplit(address)
    here = socket.gethostname()
    login = env.get("SLURM_SUBMIT_HOST")
    if url.scheme != "http" or not url.port or not (login or env.get("SSH_CONNECTION")):
        return []
    command = f"to open it from your own machine: ssh -L {url.port}:{url.netloc}"
    if url.hostname not in {"127.0.0.1", "localhost", "::1"}:
        return [f"{command} {login or here}, and use 127.0.0.1 in the address"]
    return [f"{command} {here}" if login in {"", here} else f"{command} -J {login} {here}"]
