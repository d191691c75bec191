"""What zrun changes in a rank's process: `table` declares every hook, and `patches` installs them."""
