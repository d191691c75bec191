"""The integration of transformers' Trainer. Importing it does not import transformers."""

from zrun.integrations.hf.callback import ZrunCallback

__all__ = ["ZrunCallback"]
