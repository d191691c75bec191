"""Makes a user's command and its child processes hand their launches to zrun."""
