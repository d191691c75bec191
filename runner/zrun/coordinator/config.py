"""The settings of a coordinator. main.py explains the ways in which one can run."""

from dataclasses import dataclass, field
from pathlib import Path

from zrun.core.errors import UsageError


@dataclass(frozen=True, slots=True)
class CoordinatorConfig:
    """Exactly one of `dir` (many jobs) and `embedded` (the run folder of one) is set."""

    dir: Path | None = None
    embedded: Path | None = None
    host: str = "127.0.0.1"
    port: int = 0
    plain_http: bool = False
    """Listen beyond this machine without TLS."""
    journal: str = ""
    """Address of a PostgreSQL database that several coordinators share; else journal.db."""
    tls: tuple[Path, Path] | None = None
    """Files with the certificate and its key."""
    outlasts_term: bool = False
    """Ignore SIGTERM. Cancelling a job signals all its processes, but ranks need the coordinator while saving."""
    linger_s: float = 3.0
    """How long an embedded coordinator still answers clients after its job has finished."""
    open_paths: frozenset[str] = field(default_factory=frozenset)
    """Paths that need no token: the login page's own files."""
    aliases: tuple[str, ...] = ()
    """Further names to accept in the Host header."""
    is_guest: bool = False
    """A guest ends before its process does, so its objects must not be exempted from garbage collection."""

    @property
    def state_dir(self) -> Path:
        """The directory of journal.db, token and coordinator.json."""
        home = self.embedded or self.dir
        if home is None or (self.embedded and self.dir):
            raise UsageError("a coordinator needs either --dir or --embedded")
        return home.absolute()
