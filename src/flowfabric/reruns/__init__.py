"""Re-running a handler: its branches and threads, the order of its events, and the hooks into asyncio."""
