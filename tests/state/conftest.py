"""The tests of a layer use the fixtures of a rank."""

from tests.worker.conftest import bare, cache, make_stage, stage

__all__ = ["bare", "cache", "make_stage", "stage"]
