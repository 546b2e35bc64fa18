"""The system of the benchmark of a provider's limits, which has no peer."""
