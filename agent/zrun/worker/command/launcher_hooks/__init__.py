"""One module for each launcher that zrun takes over. ../launchers.py installs them, and compares them."""
