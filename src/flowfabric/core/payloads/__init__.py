"""Inputs, results and signals as bytes: their marks, digests, schemas, bindings and edits."""
