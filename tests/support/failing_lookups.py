"""Storage that cannot say what is at one path, or in one folder."""

import builtins
import errno
import io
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


def fail_folder(monkeypatch, folder, code):
    """Make everything in `folder` fail, as if its mount were gone or the user could not enter it."""

    def failing(original):
        def operation(name=".", *args, **kwargs):
            if str(name).startswith(f"{folder}/"):
                raise OSError(code, os.strerror(code), str(name))
            return original(name, *args, **kwargs)

        return operation

    for function in ("stat", "lstat", "scandir", "listdir", "open"):
        monkeypatch.setattr(os, function, failing(getattr(os, function)))
    for module in (io, builtins):
        monkeypatch.setattr(module, "open", failing(module.open))
