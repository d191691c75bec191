"""Warns if a run's lease is on a mounted bucket, where another machine may not see its renewals.

rclone uploads a file only once it has stopped changing, and gcsfuse and blobfuse2 cache files for longer than a lease
lasts. No test on one machine can show that. But such mounts have no hard links, or fixed modes, unlike a file server.
"""

import os
from contextlib import suppress
from pathlib import Path

from zrun.core.host.probe_files import has_fixed_modes, named_probe
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.launch.supervisor.run_lease import LeaseNames


def describe_unsure_lease(folder: RunFolder, checkpoint_dir: str) -> str:
    """Return the warning, or "" if the run has no lease on such a mount."""
    for name in LeaseNames.of(folder, checkpoint_dir).all:
        with suppress(OSError):  # the ranks report a folder that they cannot write
            place = next(parent for parent in name.parents if reads.is_folder(parent))
            if has_fixed_modes(place) or not _has_hard_links(place):
                shown = folder.root if name.parent == folder.root else name.parent.parent
                return (
                    f"{shown} may be on a mounted bucket, where other machines see changes late, so zrun cannot be "
                    f"sure to keep a second launch out; start {folder.job} elsewhere only once this job has ended"
                )
    return ""


def _has_hard_links(folder: Path) -> bool:
    """Raises OSError if no file can be created."""
    with named_probe(folder) as (_, path):
        link = path.with_name(f"{path.name}.link")
        try:
            os.link(path, link)
        except OSError:
            return False
    link.unlink()
    return True
