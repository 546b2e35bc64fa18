"""The implementations of the subcommands. Each module is imported only when one of its subcommands runs."""
