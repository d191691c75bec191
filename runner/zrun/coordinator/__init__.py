"""The coordinator: it journals events, feeds them to the state machines and carries out their actions."""
