"""Which files and folders zrun loads code from."""

import grp
import os
import pwd
import tempfile
from pathlib import Path

import pytest

from zrun.core.host import trust

OTHER = 54321
as_root = pytest.mark.system("root")


def folders(top, **modes):
    """Create nested folders with these modes, and a file in the last."""
    for name, mode in modes.items():
        top /= name
        top.mkdir()
        top.chmod(mode)
    (top / "file").touch(0o600)
    return top / "file"


@pytest.fixture
def unshared():
    """A folder with no shared one above it, which tmp_path has."""
    with tempfile.TemporaryDirectory(dir=pwd.getpwuid(os.geteuid()).pw_dir, prefix=".zrun-test-") as folder:
        yield Path(folder)


@pytest.mark.parametrize(("mode", "is_trusted"), [(0o700, True), (0o755, True), (0o1777, True), (0o777, False)])
def test_nobody_else_may_be_able_to_replace_a_folder_on_the_way(tmp_path, mode, is_trusted):
    file = folders(tmp_path, outer=mode, inner=0o700)
    assert trust.why_untrusted(file) == ("" if is_trusted else f"{tmp_path / 'outer'} is writable by other users")


def test_a_shared_folder_and_a_missing_one_are_not_trusted_themselves(tmp_path):
    assert "writable by other users" in trust.why_untrusted(folders(tmp_path, shared=0o1777).parent)
    assert "No such file" in trust.why_untrusted(tmp_path / "shared" / "gone")
    assert trust.why_untrusted(tmp_path / "shared" / "gone", missing_ok=True) == ""


def test_an_exported_name_is_never_below_a_shared_folder(unshared):
    assert trust.why_untrusted(folders(unshared, own=0o700), exported=True) == ""
    assert "writable by other users" in trust.why_untrusted(folders(unshared, tmp=0o1777, own=0o700), exported=True)


def test_links_are_judged_by_where_they_lead(tmp_path):
    (tmp_path / "good").symlink_to(folders(tmp_path, private=0o700).parent)
    (tmp_path / "bad").symlink_to(folders(tmp_path, open=0o777, inner=0o700).parent)
    (tmp_path / "loop").symlink_to("loop")
    assert trust.why_untrusted(tmp_path / "good" / "file") == ""
    assert trust.why_untrusted(tmp_path / "bad" / "file") == f"{tmp_path / 'open'} is writable by other users"
    assert "too many links" in trust.why_untrusted(tmp_path / "loop")


@pytest.mark.parametrize(("members", "is_trusted"), [([], True), (["colleague"], False)])
def test_umask_002_is_trusted_only_with_a_group_of_one(tmp_path, monkeypatch, members, is_trusted):
    user = pwd.getpwuid(os.geteuid())
    monkeypatch.setattr(grp, "getgrgid", lambda gid: grp.struct_group((user.pw_name, "x", gid, members)))
    assert (trust.why_untrusted(folders(tmp_path, cache=0o775)) == "") == is_trusted


@as_root
@pytest.mark.parametrize("foreign", ["outer", "outer/inner", "outer/inner/file"])
def test_another_users_file_or_folder_is_not_trusted(tmp_path, foreign):
    file = folders(tmp_path, outer=0o755, inner=0o755)
    os.chown(tmp_path / foreign, OTHER, OTHER)
    assert trust.why_untrusted(file) == f"{tmp_path / foreign} belongs to another user"
    assert bool(trust.describe_foreign_ownership(file.parent)) == (foreign != "outer")
    if foreign.endswith("file"):
        with pytest.raises(trust.UntrustedError):
            trust.read_own(file)
    else:
        assert trust.read_own(file) == b""


@as_root
def test_a_file_system_may_give_this_users_files_another_owner(tmp_path):
    """As under root squash, this process is root while its files are not."""
    (tmp_path / "export").mkdir()
    os.chown(tmp_path / "export", OTHER, OTHER)
    real = os.open

    def squashed(path, flags, mode=0o777):
        handle = real(path, flags, mode)
        if flags & os.O_RDWR:
            os.fchown(handle, OTHER, OTHER)
        return handle

    file = folders(tmp_path / "export", run=0o700)
    for path in (file, file.parent):
        os.chown(path, OTHER, OTHER)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "open", squashed)
        assert (trust.why_untrusted(file), trust.describe_foreign_ownership(file.parent), trust.read_own(file)) == (
            "",
            "",
            b"",
        )


@as_root
def test_folders_from_outside_a_user_namespace_and_above_the_home_are_trusted(unshared, monkeypatch):
    file = folders(unshared, group=0o775, home=0o700)
    os.chown(unshared / "group", OTHER, OTHER)
    assert trust.why_untrusted(file)
    with monkeypatch.context() as patch:
        patch.setenv("HOME", str(file.parent))
        assert trust.why_untrusted(file, exported=True) == ""
    (unshared / "group").chmod(0o755)
    (unshared / "uid_map").write_text("0 1000 1\n")
    monkeypatch.setattr(trust, "_UID_MAP", unshared / "uid_map")
    assert trust.why_untrusted(file) == ""


def test_a_private_folder_is_no_link_and_closed_to_others(tmp_path):
    folder = folders(tmp_path, own=0o700).parent
    (tmp_path / "link").symlink_to(folder)
    assert trust.why_not_private(folder) == ""
    assert "not a directory" in trust.why_not_private(tmp_path / "link")
    folder.chmod(0o770)
    assert "open to other users" in trust.why_not_private(folder)


def test_the_cache_is_in_the_first_trusted_place(tmp_path, unshared, monkeypatch):
    monkeypatch.setenv("HOME", str(unshared))
    monkeypatch.setenv("XDG_CACHE_HOME", str(folders(tmp_path, tmp=0o1777, cache=0o700).parent))
    assert trust.cache_folder() == tmp_path / "tmp" / "cache" / "zrun"
    assert trust.cache_folder(exported=True) == unshared / ".cache" / "zrun"
    (tmp_path / "tmp" / "cache").chmod(0o777)
    assert trust.cache_folder() == unshared / ".cache" / "zrun"


def test_without_a_home_nothing_is_exported_from_the_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(trust, "_homes", lambda: iter(()))
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setenv("TMPDIR", str(folders(tmp_path, tmp=0o1777).parent))
    assert trust.cache_folder() == tmp_path / "tmp" / f"zrun-cache-{os.geteuid()}"
    with pytest.raises(trust.UntrustedError, match="set XDG_CACHE_HOME"):
        trust.cache_folder(exported=True)
