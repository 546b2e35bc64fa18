"""Everything that compares a handler's code with its journal."""
