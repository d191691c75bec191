"""An exception inside a Session is known to leave it."""

from tests.support.watch.unwinding import judged

from zrun.state.session.session import Session

SCRIPT = """
    import torch
    with torch.no_grad():
        with Session() as run:
            try:
                raise ValueError
            finally:
                ask()
"""


def test_an_uncaught_exception_is_predicted_to_escape(monkeypatch):
    monkeypatch.setattr(Session, "__enter__", lambda self: self)
    monkeypatch.setattr(Session, "__init__", lambda self: None)
    monkeypatch.setattr(Session, "_context", None, raising=False)
    assert judged(SCRIPT, Session=Session) == [True]
