"""Helpers that all rules share: state transitions, fencing, idempotency and the operator log."""
