"""The simulation: handlers run on a manual clock, with crashes at chosen points."""
