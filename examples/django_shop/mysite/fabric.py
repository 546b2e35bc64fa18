from flowfabric.sync import FlowFabric

ff = FlowFabric()  # stores its runs in flowfabric.db; set FF_URL for another store
