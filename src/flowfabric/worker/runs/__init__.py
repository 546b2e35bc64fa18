"""Running one claimed execution, from its input to its report, and caching it between leases."""
