"""The generators, a module per subject. Importing this package registers all of them."""

from flowfabric.util.discovery import import_submodules

import_submodules(__name__)
