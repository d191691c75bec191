"""The checks of `zrun doctor`."""
