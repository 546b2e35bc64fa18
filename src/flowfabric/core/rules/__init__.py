"""The rules that execute commands, grouped by subject. The engine imports all of them.

A rule raises ``NotFound`` if its target does not exist in the caller's namespace, unless its result type can
express that. It raises ``InvalidInput`` if the command specifies a different namespace.
"""
