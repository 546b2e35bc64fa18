DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "accounts"]

INSTALLED_APPS += ["flowfabric.integrations.django"]
TASKS = {
    "default": {
        "BACKEND": "flowfabric.integrations.django.FlowFabricBackend",
        "OPTIONS": {"retries": 3},
    }
}
