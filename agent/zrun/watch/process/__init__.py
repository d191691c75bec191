"""Sets up a rank's process so that the script finds it as under torchrun."""
