from bench.systems import flowfabric, handle
from flowfabric import FlowFabric


class System(flowfabric.System):
    """20 threads for a def handler; keeps input, result and history."""

    def __init__(self, url):
        self.ff = FlowFabric(url)
        self.job = self.ff.handler(handle)
