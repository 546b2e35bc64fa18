"""The rules: one module per subject. Importing this package registers all of them.

Unless its answer has a form for it, a rule raises ``NotFound`` when what it names does not exist in the
caller's namespace, and ``InvalidInput`` when it names another namespace.
"""

from flowfabric.util.discovery import import_submodules

import_submodules(__name__)
