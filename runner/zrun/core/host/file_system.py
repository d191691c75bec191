"""Determines a directory's file system type, whether that is a network file system, and its free space."""

import contextlib
import hashlib
import os
import shutil
from pathlib import Path
from typing import Final

from zrun.core.host.procfs import PROC, read_or_empty

MOUNTS: Final = Path("/proc/self/mounts")
LOCAL: Final = frozenset(
    {
        "ext2",
        "ext3",
        "ext4",
        "xfs",
        "btrfs",
        "zfs",
        "f2fs",
        "bcachefs",
        "jfs",
        "reiserfs",
        "nilfs2",
        "tmpfs",
        "ramfs",
        "rootfs",
        "devtmpfs",
        "overlay",
        "aufs",
        "fuse.fuse-overlayfs",
        "ecryptfs",
        "vfat",
        "exfat",
        "ntfs",
        "ntfs3",
        "fuseblk",
        "squashfs",
        "erofs",
    }
)
"""Any other type counts as a network file system: that is slower on a local disk, but the reverse is unsafe."""
_LAYERED: Final = ("overlay", "aufs", "fuse.fuse-overlayfs")
_EMPTY_DIR: Final = "/kubernetes.io~empty-dir/"
"""Part of the path under which the kubelet keeps a volume that it deletes with its pod."""
_ALL_USERS: Final = ["0", "0", "4294967295"]
"""The uid_map of the host's own user namespace."""


def kind_of(folder: Path) -> str:
    """Return the file system type, such as ext4 or nfs4, or "" if unknown."""
    real = folder.resolve()
    longest_match = -1
    kind = ""
    for line in read_or_empty(MOUNTS).splitlines():
        mount_point, mount_kind = line.split()[1:3]
        # The kernel escapes a space in octal.
        mount_point = mount_point.replace(r"\040", " ")
        if real.is_relative_to(mount_point) and len(mount_point) >= longest_match:  # a later mount hides an earlier one
            longest_match = len(mount_point)
            kind = mount_kind
    return kind


def is_network(folder: Path) -> bool:
    kind = kind_of(folder)
    return bool(kind) and kind not in LOCAL


def identify_container(proc: Path = PROC) -> str:
    """Return a digest of the container's root file system, which differs in a replacement. It is "" outside of one."""
    if not ends_with_container(Path("/"), proc):
        return ""
    mounts = (line.split() for line in read_or_empty(proc / "self/mountinfo").splitlines())
    root = [fields[3:] for fields in mounts if fields[4] == "/"]
    return hashlib.sha256(ascii([os.uname().nodename, root]).encode()).hexdigest()[:16]


def ends_with_container(folder: Path, proc: Path = PROC) -> bool:
    """Whether the folder is on a container's own root file system, in its memory, or in a pod's emptyDir."""
    real = folder.resolve()
    # enroot, which pyxis uses, unpacks the image into a folder, and makes that the root of a new user namespace.
    # A folder alone shows nothing, since a host's root may be a subvolume of btrfs.
    has_user_namespace = read_or_empty(proc / "self/uid_map").split() not in ([], _ALL_USERS)
    is_container = False
    is_on_volume = False
    longest_match = 0
    for line in read_or_empty(proc / "self/mountinfo").splitlines():
        source_folder, mount_point = line.split()[3:5]
        kind = line.partition(" - ")[2].partition(" ")[0]
        if mount_point == "/":
            is_container = kind in _LAYERED or (source_folder != "/" and has_user_namespace)
        elif real.is_relative_to(mount_point.replace(r"\040", " ")) and len(mount_point) >= longest_match:
            longest_match = len(mount_point)
            # A tmpfs of which only a subfolder is mounted belongs to the host.
            is_own_memory = kind == "tmpfs" and source_folder == "/"
            is_on_volume = not (is_own_memory or _EMPTY_DIR in source_folder)
    return is_container and not is_on_volume


def free_bytes(path: Path) -> int:
    """Return the bytes available under `path`, which need not exist yet, or -1 if unknown."""
    for folder in (path, *path.parents):
        with contextlib.suppress(OSError):
            usage = shutil.disk_usage(folder)
            return usage.free if usage.free or usage.total else -1  # FUSE and ramfs may report only zeros
    return -1
