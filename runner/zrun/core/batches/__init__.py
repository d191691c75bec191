"""Names for batches and samples, and the position in the data. All stay the same from one attempt to the next."""
