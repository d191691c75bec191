"""Storage that cannot say what is at one path."""

import errno
import os


def fail_lookups(monkeypatch, path, code=errno.EIO, times=None):
    """Have `os.stat`, `os.lstat` and `os.scandir` fail for `path`, always or for the first so many `times`."""
    failures = []

    def failing(original):
        def lookup(name=".", *args, **kwargs):
            if str(name).rstrip("/") == str(path) and len(failures) != times:
                failures.append(name)
                raise OSError(code, os.strerror(code), str(name))
            return original(name, *args, **kwargs)

        return lookup

    for function in ("stat", "lstat", "scandir"):
        monkeypatch.setattr(os, function, failing(getattr(os, function)))
