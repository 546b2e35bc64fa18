"""Rules that run an execution's compensations, including those of its children and forks."""
