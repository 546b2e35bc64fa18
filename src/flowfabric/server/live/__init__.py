"""Streaming responses: server-sent events and their sources."""
