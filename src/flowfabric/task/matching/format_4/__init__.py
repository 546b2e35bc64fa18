"""The matching of a failed attempt's records in journals of format 4."""
