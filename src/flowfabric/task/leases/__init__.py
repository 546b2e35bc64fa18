"""A worker's lease on an execution, and the commands and log records that are sent under it."""
