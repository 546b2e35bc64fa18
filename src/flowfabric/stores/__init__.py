"""Storage backends. They persist records and contain no business rules."""
