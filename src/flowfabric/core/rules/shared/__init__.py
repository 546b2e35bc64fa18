"""Helpers that the rules of every subject use: transitions, fencing, idempotency and the operator log."""
