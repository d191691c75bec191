"""A snapshot encodes only the entries of Trainer's log history that are new or changed."""

import torch

from zrun.integrations.hf import log_history


def test_only_new_and_changed_entries_are_encoded(monkeypatch):
    encoded, to_json = [], log_history.to_json
    monkeypatch.setattr(log_history, "to_json", lambda entries: encoded.extend(entries) or to_json(entries))
    encoder = log_history.HistoryEncoder()
    history = [{"step": step, "loss": float("nan") if step == 3 else 1 / (1 + step)} for step in range(5000)]

    def snapshot():
        encoded.clear()
        blocks, rest = encoder.split(history)
        assert to_json(log_history.decode(blocks) + rest) == to_json(history)
        return len(encoded) + len(rest)

    assert snapshot() == 5000
    history += [{"step": 5000, "norm": torch.ones(2)}] * 200
    assert snapshot() < 512
    history[7]["note"] = "changed later"
    assert snapshot() < 512
    del history[10:]
    assert snapshot() == 10
