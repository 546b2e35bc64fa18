"""The matching of a failed attempt's records in journals of formats 1 to 4.

Stored journals need it: their unfinished runs must continue, and they lack the facts that today's matching
reads. A short replacement got 74 of 200 test cases wrong, some of them in silence.
"""
