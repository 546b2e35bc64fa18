"""The system of the benchmarks with tenants, which have no peer."""
