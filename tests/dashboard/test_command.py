"""`zrun dashboard` on a standing cluster."""

from contextlib import closing

from tests.dashboard.stage import Coordinator

from zrun.cli.main import main


def test_an_empty_cluster_has_a_link_unless_the_token_is_wrong(tmp_path, monkeypatch, capsys):
    with closing(Coordinator("dir", tmp_path)) as served:
        served.start()
        link = f"{served.address}/login#token={served.token}\n"
        monkeypatch.setenv("ZRUN_TOKEN", served.token)
        assert main(["dashboard", "--coordinator", served.address]) == 0
        assert capsys.readouterr().out == link
        monkeypatch.setenv("ZRUN_COORDINATOR", served.address)
        assert main(["dashboard"]) == 0
        assert capsys.readouterr().out == link
        monkeypatch.setenv("ZRUN_TOKEN", "wrong")
        assert main(["dashboard"]) != 0
        assert capsys.readouterr().out == ""
