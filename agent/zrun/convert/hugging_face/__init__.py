"""Exports for `from_pretrained`. All files are planned and checked on placeholders before the first is written."""
