"""Rules for flows: their members, edges and joins."""
