"""The advice for Django's models and query sets, which cannot be stored."""

import sys
from typing import Final

USE_PRIMARY_KEY: Final = "pass its primary key instead, and load the row in a step"


def django_obstacle(kind: object) -> str:
    """Return why a Django model or query set class cannot be stored, or an empty string for other types."""
    models = sys.modules.get("django.db.models")
    if not isinstance(kind, type):
        return ""
    if issubclass(kind, getattr(models, "Model", ())):
        return f"{kind.__name__} is a Django model; {USE_PRIMARY_KEY}"
    if issubclass(kind, getattr(models, "QuerySet", ())):
        return f"{kind.__name__} is a Django query set; for each row, {USE_PRIMARY_KEY}"
    return ""
