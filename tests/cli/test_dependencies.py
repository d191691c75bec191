"""A dependency that another package has downgraded is named when a job starts."""

import pytest

from zrun.cli.dependencies import describe_downgrades
from zrun.cli.main import main


@pytest.fixture
def install(tmp_path, monkeypatch):
    def write_metadata(name, version):
        (tmp_path / f"{name}-{version}.dist-info").mkdir()
        (tmp_path / f"{name}-{version}.dist-info/METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
        monkeypatch.syspath_prepend(tmp_path)

    return write_metadata


@pytest.mark.parametrize(
    ("name", "version", "is_named"),
    [
        ("websockets", "11.0.3", True),
        ("pydantic", "1.10.2", True),
        ("fastapi", "0.115.2", True),
        ("websockets", "13.0", False),
        ("websockets", "100.1rc1", False),
        ("httpx2", "2", False),
        ("websockets", "0+unknown", False),
        pytest.param("s3fs", "2020.1", False, id="an extra"),
        ("torch", "2.1.0", False),
    ],
)
def test_only_a_version_below_zruns_bound_is_named(install, name, version, is_named):
    install(name, version)
    assert (f"but finds {version}" in describe_downgrades()) is is_named


@pytest.mark.parametrize(
    ("command", "count"), [("launch", 1), ("run", 1), ("agent", 1), ("agent --embedded RUN", 0), ("status", 0)]
)
def test_the_commands_that_start_a_job_warn_and_go_on(install, capsys, command, count):
    install("websockets", "11.0.3")
    assert main([*command.split(), "--help"]) == 0
    output = capsys.readouterr().err
    assert output.count("websockets 13 or newer, but finds 11.0.3") == output.count("install zrun apart") == count
