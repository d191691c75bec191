"""The formats that zrun stores in a run directory. Every later release must read them."""
