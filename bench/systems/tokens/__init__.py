"""An agent whose model streams its tokens at a steady rate."""
