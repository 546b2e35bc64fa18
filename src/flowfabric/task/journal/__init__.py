"""The journal of one handler run: its entries, its stored event order, and its waits."""
