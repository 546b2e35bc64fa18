"""The asyncio tasks and threads of a running handler: which branch a call belongs to, and who is at work."""
