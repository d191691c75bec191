"""The ledger of the checkpoints that a script writes itself, and what follows from its entries."""
