"""The entry point of ``python -m flowfabric``, which is equivalent to the ``flowfabric`` command."""

import sys

from flowfabric.cli import main

if __name__ == "__main__":
    sys.exit(main())
