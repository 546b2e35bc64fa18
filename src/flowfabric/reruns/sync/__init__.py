"""The threads of sync handlers and steps, with their contexts and connections."""
