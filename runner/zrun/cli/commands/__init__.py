"""One module for each command, grouped by purpose. table.py lists them."""
