from bench.systems.tasks.project.celery import app
from flowfabric.integrations.celery import attach
from flowfabric.sync import FlowFabric

ff = FlowFabric()
attach(app, ff)
