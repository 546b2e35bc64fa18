"""A step that streams until a cancellation or a signal stops it."""
