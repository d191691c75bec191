"""Makes this process's file operations fail as they do in a mounted bucket."""

import errno
import os
from pathlib import Path

KINDS = ("gcsfuse", "gcsfuse-with-limit", "mountpoint")


def mount(monkeypatch, root, kind):
    """`gcsfuse-with-limit` stands for `--rename-dir-limit=1`."""
    root = root.absolute()

    def refuse(name, find_errno):
        original = getattr(os, name)

        def operation(source, target, **options):
            path = Path(source).absolute()
            if path.is_relative_to(root) and path.exists() and (number := find_errno(path)):
                raise OSError(number, os.strerror(number), str(source))
            return original(source, target, **options)

        monkeypatch.setattr(os, name, operation)

    def errno_of_rename(path):
        if kind == "mountpoint":
            return errno.ENOSYS
        limit = 1 if kind == "gcsfuse-with-limit" else 0
        return errno.EMFILE if len(list(path.rglob("*"))) > limit else 0

    refuse("rename", errno_of_rename)
    refuse("replace", errno_of_rename)
    refuse("link", lambda _: errno.EPERM)
