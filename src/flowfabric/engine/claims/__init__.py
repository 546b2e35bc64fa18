"""Choosing the executions that a worker tries to claim."""
