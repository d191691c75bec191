"""The entry point of the Trainer job. As in many projects, a module of its own imports the libraries."""

from training import main

main()
