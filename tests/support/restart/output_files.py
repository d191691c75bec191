"""Writes and reads the files of an output folder."""

from pathlib import Path

from zrun.restart.script_saves import hooks


def write(name, text="1", mode="w"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    with Path(name).open(mode) as file:
        file.write(text)


def by_others():
    return hooks.current().paused()


def contents(root="."):
    files = (path for path in Path(root).rglob("*") if path.is_file() and not path.is_relative_to("run"))
    with by_others():
        return {str(path): path.read_bytes() for path in files}
