"""Blocking twins of runs, for ``flowfabric.sync`` and for plain handlers."""
