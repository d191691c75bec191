"""`zrun ckpt` and its subcommands."""
