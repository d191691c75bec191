"""PostgreSQL's libraries are optional."""

import sys

import pytest

from zrun.cli.main import main


@pytest.mark.parametrize("package", ["sqlalchemy", "psycopg"])
def test_a_postgres_journal_without_the_extra_says_what_to_install(package, tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, package, None)
    assert main(["coordinator", "--dir", str(tmp_path), "--journal", f"postgresql:///zrun?host={tmp_path}"]) == 2
    message = capsys.readouterr().err
    assert f"needs {package}, which is not installed" in message
    assert "[postgres]" in message
