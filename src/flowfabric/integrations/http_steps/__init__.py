"""HTTP requests as steps: the code that the ``httpx`` and ``httpx2`` integrations share."""
