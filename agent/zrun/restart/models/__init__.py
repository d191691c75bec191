"""Finds the parameters, buffers and optimizers of a model under any wrapper, and takes checksums of them."""
