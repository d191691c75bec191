"""The records of which samples each batch held, and the order that produces them."""
