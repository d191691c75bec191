"""Files and directories are created private under any umask."""

import os
import stat
from pathlib import Path

import pytest

from zrun.core.host.private_files import make_folder, open_append, write_text


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_folders_with_all_their_parents_and_files_are_the_owners_alone(tmp_path: Path) -> None:
    make_folder(tmp_path / "a" / "b" / "c")
    make_folder(tmp_path / "a" / "b" / "c")
    assert [mode(tmp_path / name) for name in ("a", "a/b", "a/b/c")] == [0o700] * 3
    os.close(open_append(tmp_path / "log"))
    write_text(tmp_path / "text", "long text")
    write_text(tmp_path / "text", "x\udcff")
    assert (mode(tmp_path / "log"), mode(tmp_path / "text")) == (0o600, 0o600)
    assert (tmp_path / "text").read_text() == "x\\udcff"


def test_a_file_in_the_way_of_a_folder_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for folder in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(NotADirectoryError) as caught:
            make_folder(folder)
        assert (caught.value.strerror, caught.value.filename) == ("Not a directory", str(folder))
