"""Importing this module registers every rule and every operation."""

from flowfabric.util.discovery import import_submodules

import_submodules("flowfabric.core.rules")
import_submodules("flowfabric.engine.operations")
