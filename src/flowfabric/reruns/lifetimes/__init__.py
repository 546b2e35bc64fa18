"""The tasks and clean-up code of a handler: which end at an interrupt, and which continue."""
