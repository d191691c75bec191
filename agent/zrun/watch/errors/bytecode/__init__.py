"""Reads a function's bytecode, to tell whether an exception must leave it. Start with flow.py.

It is used only on `support.BYTECODE_PYTHONS`, and runs none of the script's code.
"""
