"""Recognizes a script's resume option, lists the values that it may take, and tries them in turn."""
