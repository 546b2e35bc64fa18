"""Copying a stopped store into an empty one, for ``flowfabric copy``.

Each store's own part, such as the fence that closes it, is in that store's ``copy.py``.
"""
