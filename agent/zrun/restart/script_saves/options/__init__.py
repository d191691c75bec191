"""Recognizes a script's resume option, and lists the values that it may take."""
