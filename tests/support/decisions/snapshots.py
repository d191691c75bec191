"""A snapshot in memory, and the same snapshot on disk."""

from zrun.wire.report import MemoryCopy, Persisted

HELD = MemoryCopy(60, 2_000_000_000)
WRITTEN = Persisted(1, attempt=1, step=60, path="/ckpt/step-000060", bytes=8)
