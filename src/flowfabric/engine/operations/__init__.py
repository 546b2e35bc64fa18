"""Commands that need more than one rule: lists, searches and changes that cross partitions."""
