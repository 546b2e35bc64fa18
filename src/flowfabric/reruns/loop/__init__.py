"""The hooks into the event loop, and the checks that they work."""
