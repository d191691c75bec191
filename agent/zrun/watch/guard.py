from zrun.core.guard import Guard, summarize

__all__ = ["Guard", "summarize"]
