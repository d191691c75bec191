"""Runs a script, and records what zrun predicts of its exception."""

import textwrap
import threading
from collections.abc import Callable
from typing import Any

from zrun.watch.errors import unwinding


def calls_the_script(script: Callable[[], None]) -> None:
    try:
        script()
    except BaseException:
        return


def judged(text: str, **more: object) -> list[bool]:
    """What is thought of the exception in flight at each call of `ask()` in the script."""
    answers: list[bool] = []
    me = threading.get_ident()

    def ask(*_: object) -> None:
        error = unwinding.in_flight(me)
        assert error is not None, "nothing is in flight"
        answers.append(unwinding.predict_outcome(error, me, calls_the_script.__code__) is unwinding.Outcome.LEAVES)

    names: dict[str, Any] = {"__name__": "__main__", "ask": ask, **more}
    code = compile(textwrap.dedent(text), "script.py", "exec")
    calls_the_script(lambda: exec(code, names))
    return answers
