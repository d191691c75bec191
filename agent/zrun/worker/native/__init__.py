"""Keeps the entry point that zrun 0.4.0 and earlier had here."""
