"""Creates a cgroup per job, below the shim's own, to find and kill all of the job's processes.

Where that is impossible (read-only cgroups, another owner), the job runs without one. No controller is enabled and no
memory hierarchy is touched. Standard library only.
"""

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from zrun.core.host.procfs import read_or_empty

V1_HIERARCHIES: Final = ("freezer", "pids")
"""The cgroup v1 hierarchies in which a new group does not affect its processes."""
_MOVE_ROUNDS: Final = 5


class JobCgroup:
    """A directory in the cgroup file system, possibly created by a previous shim."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def enter(self) -> None:
        """Move this process, and so its future children, into the group. Raises OSError."""
        # The kernel reads pid 0 as the process that writes.
        (self.folder / "cgroup.procs").write_text("0")

    def take(self, pid: int) -> None:
        """Move another process into the group. Raises OSError."""
        _write(self.folder / "cgroup.procs", str(pid))

    def pids(self) -> list[int]:
        """List the processes in the group and its subgroups."""
        return [int(pid) for group in self._groups() for pid in read_or_empty(group / "cgroup.procs").split()]

    def kill(self) -> None:
        """Kill all members at once where supported (cgroup v2, Linux 5.14), and thaw frozen ones so they can exit."""
        with contextlib.suppress(OSError):
            _write(self.folder / "cgroup.kill", "1")
        for group in self._groups():
            with contextlib.suppress(OSError):
                _write(group / "freezer.state", "THAWED")

    def remove(self, within_s: float = 0.5) -> bool:
        """Remove the group if it is empty and return whether it is gone. Retries, as dead processes linger briefly."""
        deadline = time.monotonic() + within_s
        while True:
            for group in reversed(list(self._groups())):
                with contextlib.suppress(OSError):
                    group.rmdir()
            if not self.folder.exists():
                return True
            if self.pids() or time.monotonic() >= deadline:
                return False
            time.sleep(0.01)

    def dissolve(self) -> None:
        """Move the members to the parent group, and remove this one if that works."""
        parent = JobCgroup(self.folder.parent)
        for _ in range(_MOVE_ROUNDS):  # a member may fork meanwhile
            for pid in self.pids():
                with contextlib.suppress(OSError):
                    parent.take(pid)
        self.remove()

    def _groups(self) -> Iterator[Path]:
        """Yield the group and its subgroups, outermost first."""
        yield self.folder
        for place, folders, _ in os.walk(self.folder):
            yield from (Path(place) / name for name in folders)


def make(name: str) -> JobCgroup | None:
    """Create a group in the first hierarchy that accepts a process. Return None if none does."""
    for parent in own_folders():
        group = JobCgroup(parent / name)
        try:
            group.folder.mkdir(mode=0o755)
        except OSError:
            continue
        if _can_join(group):
            return group
        group.remove()
    return None


def own_folders() -> list[Path]:
    """Return this process's cgroup directories in the usable hierarchies, v2 first."""
    mounts = [line.split() for line in read_or_empty(Path("/proc/self/mountinfo")).splitlines()]
    # A line is like "7:pids:/user.slice" for cgroup v1, and "0::/user.slice" for v2.
    memberships = [line.split(":", 2) for line in read_or_empty(Path("/proc/self/cgroup")).splitlines()]
    folders: list[Path] = []
    # cgroup v2 is listed without a controller's name.
    for controller in ("", *V1_HIERARCHIES):
        for _, controllers, path in memberships:
            if controller in controllers.split(","):
                folders += [
                    place for mount in mounts if (place := _locate_in_mount(mount, controller, path)) is not None
                ]
    return list(dict.fromkeys(folders))


def _locate_in_mount(mount: list[str], controller: str, path: str) -> Path | None:
    """Return the directory of cgroup `path` in this mount, or None if the mount does not show it."""
    # In a line of mountinfo, "-" ends a variable number of optional fields.
    separator = mount.index("-")
    mounted_cgroup = mount[3]
    mount_point = mount[4]
    fstype = mount[separator + 1]
    options = mount[separator + 3]

    is_v1_of_controller = fstype == "cgroup" and controller in options.split(",")
    is_wanted_hierarchy = is_v1_of_controller if controller else fstype == "cgroup2"
    if not is_wanted_hierarchy:
        return None
    if ".." in Path(path).parts:
        return None  # the group is outside this process's cgroup namespace
    if not Path(path).is_relative_to(mounted_cgroup):
        return None  # the mount shows only another subtree, as a container's may

    # mountinfo writes a space as \040.
    return Path(mount_point.replace("\\040", " ")) / Path(path).relative_to(mounted_cgroup)


def _can_join(group: JobCgroup) -> bool:
    """Test with a throwaway process whether the group can be joined; being able to create it is not enough."""
    child = os.fork()
    if child == 0:
        try:
            group.enter()
        except BaseException:
            os._exit(1)
        os._exit(0)
    return os.waitpid(child, 0)[1] == 0


def _write(path: Path, text: str) -> None:
    """Write to a kernel control file without ever creating it."""
    handle = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(handle, text.encode())
    finally:
        os.close(handle)
