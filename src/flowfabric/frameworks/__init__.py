"""The care that handlers' threads, steps and processes need in a program that uses Django, Flask or Sentry.

The runtime calls these modules, which do nothing in other programs. Those that users call are in
``integrations``, above the app.
"""
