"""zrun's own state of a training under Trainer or Lightning. Start with managed_state.py."""
