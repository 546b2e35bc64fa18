"""The command generators, in one module per topic. Importing this package registers all of them."""

from flowfabric.util.discovery import import_submodules

import_submodules(__name__)
