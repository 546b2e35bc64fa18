"""Rules that deliver signals, approvals and timeouts to a waiting execution."""
