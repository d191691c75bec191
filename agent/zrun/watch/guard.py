"""Guard is in zrun.core.guard."""

from zrun.core.guard import Guard, summarize

__all__ = ["Guard", "summarize"]
