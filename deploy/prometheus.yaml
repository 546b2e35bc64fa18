# Scrapes every server and worker of the Compose file, and evaluates the alert rules.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yaml

scrape_configs:
  - job_name: flowfabric
    dns_sd_configs:
      - names: [server, worker]
        type: A
        port: 9464
        refresh_interval: 5s
