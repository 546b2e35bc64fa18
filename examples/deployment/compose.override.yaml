# Gives the worker of deploy/compose.yaml this folder's app. Compose resolves paths from deploy/.
services:
  worker:
    volumes:
      - ../examples/deployment/app.py:/app/app.py:ro
