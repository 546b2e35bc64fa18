"""Rules that read, block, delay, complete and cancel an execution."""
