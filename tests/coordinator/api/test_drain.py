"""`zrun drain` against a real coordinator."""

import json

import pytest
from tests.coordinator.conftest import eventually, spec

from zrun.cli.main import main
from zrun.core.auth.tokens import Grant, Scope, derive_scoped_token
from zrun.core.auth.workload import Workload
from zrun.core.errors import Exit


@pytest.fixture
def served(serve, agent, monkeypatch):
    served = serve()
    agent(served, node="n1").report()
    eventually(lambda: served.get("/api/nodes")["nodes"])
    monkeypatch.setenv("ZRUN_COORDINATOR", served.address)
    monkeypatch.setenv("ZRUN_TOKEN", served.token)
    return served


def test_a_node_stays_drained_after_a_restart_even_while_its_agent_is_off(served, capsys):
    assert main(["drain", "n1"]) == 0
    assert "n1 is drained" in capsys.readouterr().err
    served.kill()
    served.start(served.port)
    [node] = served.get("/api/nodes")["nodes"]
    assert (node["drained"], node["state"], node["heard_s"]) == (True, "away", None)
    assert main(["ls", "--nodes"]) == 0
    assert capsys.readouterr().out.splitlines()[1].split()[:2] == ["n1", "unreachable"]
    assert main(["drain", "--undo", "--json", "n1"]) == 0
    assert json.loads(capsys.readouterr().out)["drained"] is False


def test_an_unknown_node_and_any_token_but_the_admins_are_refused(served, capsys, monkeypatch):
    for name in ("n9", "a b?", "a/b", "..", ""):
        assert main(["drain", name]) != 0
        assert "zrun ls --nodes" in capsys.readouterr().err

    for grant in (Grant(Scope.VIEWER), Grant(Scope.AGENT), Workload("n1", "1234abcd").grant(0)):
        monkeypatch.setenv("ZRUN_TOKEN", derive_scoped_token(served.token, grant))
        assert main(["drain", "n1"]) == Exit.NOT_ALLOWED
    assert [node["drained"] for node in served.get("/api/nodes")["nodes"]] == [False]


def test_the_nodes_of_a_single_job_cannot_be_drained(serve):
    served = serve(spec())
    assert "single job" in served.post("/api/nodes/n1/drain", status=409)["error"]
    assert served.get("/api/nodes")["may_drain"] is False
