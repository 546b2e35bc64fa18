"""Rules that suspend an execution on waitpoints and resume it."""
