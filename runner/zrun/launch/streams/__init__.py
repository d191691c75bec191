"""Routes the ranks' output to the streams and files that torchrun would use.

layout.py says where each stream goes, router.py writes it there, and console_process.py is the process that does so.
"""
