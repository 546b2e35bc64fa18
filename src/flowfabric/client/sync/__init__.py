"""Synchronous wrappers of the client's handles, for ``flowfabric.sync`` and for sync handlers."""
