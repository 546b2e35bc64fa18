"""JSON numbers that a round trip through floats changes."""

NUMBERS = "[1.234567890123456789012345678901,123456789012345678901234567890,1.10,-0.0,1E+2,1e-400]"
OUT_OF_RANGE = "[1e400]"
"""Refused where it enters as JSON, and passed on unchanged if a low-level client has stored it."""
