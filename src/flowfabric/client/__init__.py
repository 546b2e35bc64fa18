"""The submitter's API: runs, flows, schedules, budgets and transactions."""
