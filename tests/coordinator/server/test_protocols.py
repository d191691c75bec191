"""The coordinator falls back to uvicorn's own HTTP protocol when its internals change."""

MOVE_INTERNALS = """
import sys
import uvicorn.protocols.http.auto
sys.modules["uvicorn.protocols.http.httptools_impl"] = None
"""
"""uvicorn keeps working, but its implementation module can no longer be imported under its name."""


def test_jobs_are_scheduled_when_uvicorn_moves_its_internals(serve, agent, kit, monkeypatch, tmp_path):
    monkeypatch.setattr(kit, "PROGRAM", MOVE_INTERNALS + kit.PROGRAM)
    served = serve()
    job = served.submit(kit.spec(), tmp_path / "toy-0001")
    agent(served).order(job, lambda order: order.run is not None)
    assert served.get(f"/api/jobs/{job}")["attempt"] == 1
    assert "slow-client limits disabled" in served.log()
