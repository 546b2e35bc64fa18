"""The features of the soak. Importing this package registers the handlers of all its modules."""

import importlib
import pkgutil

from tests.campaigns.soak.app import ff
from tests.campaigns.soak.cases import FEATURES

__all__ = ["features_for", "ff"]

for module in pkgutil.iter_modules(__path__):
    importlib.import_module(f"{__name__}.{module.name}")


def features_for(store, *, plant=False):
    return [one for one in FEATURES.values() if store in one.stores and (plant or not one.plants)]
