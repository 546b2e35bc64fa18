"""Rules that claim an execution, and that renew, revoke and expire its lease."""
