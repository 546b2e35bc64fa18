"""The gate, which delivers a handler's events in an order that every re-run repeats."""
