"""The workers that a script starts itself, as with mp.spawn."""
