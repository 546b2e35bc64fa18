"""The engine, which batches commands, runs their rules, commits the results, and runs background duties."""
