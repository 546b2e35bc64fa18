"""Rules for schedules: their settings and ticks."""
