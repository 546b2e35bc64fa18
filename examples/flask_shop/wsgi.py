"""The entry point of gunicorn (wsgi:app) and of the worker (wsgi:ff)."""

from shop import create_app, ff

__all__ = ["app", "ff"]

app = create_app()
