"""Routes the ranks' output to the streams and files that torchrun would use."""
