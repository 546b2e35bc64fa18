# PostgreSQL, a server, a worker and Prometheus on one machine; see docs/deployment.md.
name: flowfabric

services:
  store:
    image: postgres:18
    # It publishes no port. Set POSTGRES_PASSWORD before the first start if others share its network.
    environment:
      POSTGRES_USER: flowfabric
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:-flowfabric}
    volumes:
      - store:/var/lib/postgresql
    healthcheck:
      # Over TCP, because the temporary server that initializes the database answers on the socket.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=flowfabric]
      interval: 2s
      retries: 30
    restart: unless-stopped

  server:
    build:
      context: ..
      dockerfile: deploy/Containerfile
      target: server
    environment:
      <<: &settings
        FF_URL: postgresql://flowfabric:${POSTGRES_PASSWORD:-flowfabric}@store/flowfabric
        FF_PUBLIC_URL: http://127.0.0.1:9090
      FF_API_TOKEN: ${FF_API_TOKEN:?set it to a secret, such as the output of openssl rand -hex 32}
    ports:
      - 127.0.0.1:9090:9090
    depends_on: &store
      store:
        condition: service_healthy
    stop_grace_period: 40s
    restart: unless-stopped

  worker:
    build:
      context: ..
      dockerfile: deploy/Containerfile
      target: worker
    environment:
      <<: *settings
      FF_MAX_RUNS: "100000"
      FF_MAX_MEMORY: 1GiB
      FF_MAX_PROCESS_RUNS: "1000"
    volumes:
      - ./app.py:/app/app.py:ro
    depends_on: *store
    stop_grace_period: 60s
    # This restarts the worker after any exit code, including 75 at one of its limits.
    restart: unless-stopped

  prometheus:
    image: prom/prometheus:v3.5.0
    volumes:
      - ./prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./alerts.yaml:/etc/prometheus/alerts.yaml:ro
    ports:
      - 127.0.0.1:9091:9090
    restart: unless-stopped

volumes:
  store:
