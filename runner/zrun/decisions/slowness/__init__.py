"""Pure detectors that read the ranks' time accounts: a wait for data, and a slowdown of the whole job."""
