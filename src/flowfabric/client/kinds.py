"""The list of execution kinds that ``FlowFabric.kinds`` returns."""

from flowfabric.contracts.tallies import KindsPage, KindSummary


class KindList(list[KindSummary]):
    """A list of handlers and their statistics, with the periods that they cover; see ``KindsPage``."""

    def __init__(self, page: KindsPage) -> None:
        super().__init__(page.kinds)
        self.since = page.since
        self.until = page.until
        self.previous_since = page.previous_since
