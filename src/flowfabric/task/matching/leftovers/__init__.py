"""Matching a retry's calls with the *leftovers*: the records that a failed attempt made after its failure.

A retry reuses a leftover for a call with the same name, function and values. Any other call runs.
``retries`` applies that rule, ``marking`` finds the leftovers, ``log`` stores them, ``index`` looks them up,
and ``rehearsal`` measures which of their values change by themselves. The tries of a step follow the same
rule, without a rehearsal.
"""
