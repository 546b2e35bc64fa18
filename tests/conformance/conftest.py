"""Conformance runs on uvloop, where round trips are cheaper; the other folders use asyncio's own loop."""

import uvloop


def pytest_asyncio_loop_factories():
    return {"uvloop": uvloop.new_event_loop}
