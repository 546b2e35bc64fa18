"""Metrics, traces and logs of a running process.

Metrics and tracing are imported only when used, and their libraries come with the extras
``flowfabric[metrics]`` and ``flowfabric[otel]``.
"""
