"""Rules that a later release might have, under which the replay of a stored journal deviates from its history."""

from dataclasses import replace

from zrun.decisions.job import end
from zrun.decisions.job.recovery.decision import Decision

_DECIDE = end.decide
OTHER_RULES = {
    "never restarts": lambda *_: Decision(restart=False, reason="not retried"),
    "always restarts": lambda *_: Decision(restart=True, reason="retried"),
    "skips no data": lambda *arguments: replace(_DECIDE(*arguments), data_to_quarantine=()),
    "waits before a restart": lambda *arguments: replace(_DECIDE(*arguments), backoff_s=300.0),
}


def change_rules(monkeypatch, name):
    monkeypatch.setattr(end, "decide", OTHER_RULES[name])
