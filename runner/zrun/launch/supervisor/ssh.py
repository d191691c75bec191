"""Builds ssh commands, resolves host aliases and checks the zrun version on remote hosts.

Keys, users, ports and jump hosts come from the user's ssh configuration.
"""

import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from zrun.core import env
from zrun.core.errors import UsageError

OPTIONS: Final = (
    "-T",
    "-o",
    "BatchMode=yes",
    "-o",
    "ConnectTimeout=10",
    "-o",
    "ServerAliveInterval=5",
    "-o",
    "ServerAliveCountMax=3",
)
"""Never prompt, and detect a dead connection within 15 s."""
TIMEOUT_S: Final = 60.0
MAX_PARALLEL: Final = 32


def build_ssh_command(host: str, *remote: str) -> list[str]:
    """Build an ssh command that runs `remote` under sh, regardless of the login shell."""
    program = shlex.split(env.get(env.SSH)) or ["ssh"]
    command = [*program, *OPTIONS, "--", host]
    if remote:
        command.append(shlex.join(["exec", "sh", "-c", " ".join(remote)]))
    return command


def build_remote_command(*arguments: str) -> str:
    """Build a remote zrun command that uses this interpreter's path if it exists there, or python3."""
    # -P keeps the remote working directory out of sys.path.
    return (
        f"p={shlex.quote(sys.executable)}; [ -x $p ] || p=python3; exec $p -P -m zrun.cli.main {shlex.join(arguments)}"
    )


def resolve_host(host: str) -> str:
    """Resolve an alias, user@host or host name through the ssh configuration."""
    program = shlex.split(env.get(env.SSH)) or ["ssh"]
    try:
        # With -G, ssh prints its configuration for the host, and does not connect.
        output = subprocess.run(
            [*program, "-G", "--", host], capture_output=True, text=True, timeout=10, check=False
        ).stdout
    except FileNotFoundError:
        raise UsageError(f"{program[0]} was not found on this machine", "install an OpenSSH client") from None
    except subprocess.TimeoutExpired:
        return host  # unresolved, which is right unless it is an alias or names a user
    match = re.search(r"^hostname (\S+)$", output, re.MULTILINE)
    return match[1] if match else host.rpartition("@")[2]


def check(hosts: Sequence[str], version: str) -> None:
    """Raise UsageError listing every host that is unreachable or has another version of zrun."""
    with ThreadPoolExecutor(min(MAX_PARALLEL, len(hosts))) as pool:
        results = list(pool.map(lambda host: _problem(host, version), hosts))
    problems = [f"{host}: {problem}" for host, problem in zip(hosts, results, strict=True) if problem]
    if problems:
        raise UsageError(
            "some hosts in placement.hosts cannot be used:\n  " + "\n  ".join(problems),
            f"make sure `ssh HOST` works without a prompt and install zrun {version} there, or remove the host",
        )


def _problem(host: str, version: str) -> str:
    """Return why the host cannot be used, or an empty string if it can."""
    try:
        process = subprocess.run(
            build_ssh_command(host, build_remote_command("--version")),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"no answer within {TIMEOUT_S:.0f} s"

    last_lines = (process.stderr.strip() or process.stdout.strip()).splitlines()[-1:]
    if process.returncode:
        message = last_lines[0] if last_lines else f"exit code {process.returncode}"
        return f"ssh: {message}" if process.returncode == 255 else message  # the code of ssh's own errors

    versions = re.findall(r"zrun (\S+)", process.stdout)[-1:]  # a login shell may print a banner before it
    if versions == [version]:
        return ""
    return f"has zrun {' '.join(versions) or '(unknown version)'}, but this machine has {version}"
