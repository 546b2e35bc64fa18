import os

from celery import Celery

from flowfabric.integrations.celery import attach
from flowfabric.sync import FlowFabric

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")

app = Celery("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()

ff = FlowFabric("postgresql:///shop")
attach(app, ff)
