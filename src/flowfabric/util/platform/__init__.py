"""Everything that differs by operating system. No other module asks which system it runs on.

``posix`` and ``windows`` have the same names, and ``posix`` documents them. Only Linux uses ``template``.
"""

import sys

if sys.platform == "win32":
    from flowfabric.util.platform.windows import *  # noqa: F403 - the two modules list the same names
else:
    from flowfabric.util.platform.posix import *  # noqa: F403
