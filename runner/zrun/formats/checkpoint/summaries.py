"""Reads manifests for a listing: without their tensors, and without the training's values.

The values include `run.state`, which may grow with every step, and each save lists all the checkpoints that are kept.
So a process remembers the *summaries* of a directory's last listing, and parses no manifest twice.
"""

from dataclasses import dataclass, replace
from typing import Final

from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint.manifest import MANIFEST, Manifest
from zrun.formats.checkpoint.manifest_encoding import check_seal

RETENTION_MARK: Final = "keep/default"
"""The only key of `Manifest.values` that a summary has; see zrun.state.disk.milestones."""
_SEAL_LENGTH: Final = 100
"""The end of a manifest's text has its digest."""


@dataclass(frozen=True, slots=True)
class _Summary:
    manifest: Manifest
    text_end: str
    size: int


_last_listings: Final[dict[StoragePath, dict[str, _Summary]]] = {}


class Summaries:
    """Reads the manifests of one listing of `directory`. Call `remember` at its end."""

    def __init__(self, directory: StoragePath) -> None:
        self._directory = directory
        self._earlier = _last_listings.get(directory, {})
        self._current: dict[str, _Summary] = {}

    def read(self, folder: StoragePath, *, trusted_size: int | None = None) -> Manifest:
        """Raises like `read_outline`. A known manifest that still has the `trusted_size` is not read again."""
        summary = self._earlier.get(folder.name)
        if summary is None or summary.size != trusted_size:
            data = get_storage(folder).read(folder / MANIFEST)
            text = data.decode()
            if summary is not None and text.endswith(summary.text_end):
                check_seal(text)
            else:
                manifest = Manifest.from_json(text, tensors=False)
                values = {key: value for key, value in manifest.values.items() if key == RETENTION_MARK}
                summary = _Summary(replace(manifest, values=values), text[-_SEAL_LENGTH:], len(data))
        self._current[folder.name] = summary
        return summary.manifest

    def remember(self) -> None:
        _last_listings[self._directory] = self._current
