"""Waking the tasks of this process that wait for a change in the store."""
