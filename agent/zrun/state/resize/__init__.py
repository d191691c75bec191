"""Continues a training with another global batch, under Trainer, Lightning and Session alike. Start at resizer.py."""
