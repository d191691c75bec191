"""Supplies the token with which the agent connects to the coordinator."""

from collections.abc import Callable
from pathlib import Path

from zrun.core.host.atomic_files import write_bytes


class Credential:
    """The agent's token: the content of a token file, or the credential issued for a one-time join token.

    An issued credential is stored beside the token file for later restarts, but a newer token file overrides it.
    `token_file()` and `token()` raise OSError or ValueError while there is no file.
    """

    def __init__(self, token_file: Callable[[], Path], node: str) -> None:
        self._token_file = token_file
        self._node = node
        self._issued = ""

    def token(self) -> str:
        path = self._token_file()
        stored = self._stored_path(path)
        try:
            if stored.stat().st_mtime >= path.stat().st_mtime:
                return stored.read_text().strip()
        except OSError:
            pass  # the usual case: no credential was issued
        return self._issued or path.read_text().strip()

    def store(self, credential: str) -> None:
        """Store the credential that the coordinator has issued. On OSError it is still used until the agent exits."""
        self._issued = credential
        write_bytes(self._stored_path(self._token_file()), credential.encode() + b"\n")

    def _stored_path(self, path: Path) -> Path:
        return path.with_name(f"{path.name}.{self._node.replace('/', '_')}")
