"""One interface to local directories and object stores."""
