"""The cgroups of a test's Slurm, on a machine with writable hierarchies of cgroup v1."""

import contextlib
import os
import signal
import tempfile
import time
from pathlib import Path

CONTROLLERS = ("freezer", "memory")


class Cgroups:
    """Creates a group for each controller, and links them into `mountpoint`, where Slurm takes them for the roots.

    They lie below this process's own groups. So its limits still hold for the jobs, and no two clusters meet.
    """

    def __init__(self, mountpoint: Path) -> None:
        self.mountpoint = mountpoint

    def create(self) -> bool:
        """Return whether the machine allows it."""
        own_groups = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
        self.mountpoint.mkdir()
        try:
            for controller in CONTROLLERS:
                parent = Path("/sys/fs/cgroup", controller, own_groups[controller].lstrip("/"))
                (self.mountpoint / controller).symlink_to(tempfile.mkdtemp(prefix="slurm-test-", dir=parent))
        except (KeyError, OSError):
            self.remove()
            return False
        return True

    def remove(self) -> None:
        """Kill what is left in the groups, and delete them."""
        deadline = time.monotonic() + 60
        for link in sorted(self.mountpoint.glob("*")):
            root = link.readlink()
            while root.exists():
                assert time.monotonic() < deadline, f"{root} is still in use"
                for group, _, _ in os.walk(root, topdown=False):
                    with contextlib.suppress(OSError):  # its processes have not gone yet
                        remove_group(Path(group))
                time.sleep(0.05)
            link.unlink()


def remove_group(group: Path) -> None:
    if (group / "freezer.state").exists():
        (group / "freezer.state").write_text("THAWED")
    for pid in (group / "cgroup.procs").read_text().split():
        os.kill(int(pid), signal.SIGKILL)
    group.rmdir()
