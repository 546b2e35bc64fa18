"""The engine's records and rules. This code is pure and synchronous: no I/O, clock or randomness."""
