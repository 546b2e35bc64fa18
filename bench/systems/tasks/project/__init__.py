"""A Django project with heavy imports, which ``celery worker`` and ``flowfabric worker`` both serve.

``bench.pools`` adds the settings of one measurement, among them ``MARKS``, the path of the file of marks.
"""
