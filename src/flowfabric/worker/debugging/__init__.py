"""Debugging one execution: its recording, and the dry run that follows its latest attempt."""
