# Prometheus on the same machine as the daemon: prometheus --config.file=prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s
  # The base URL of the alerts' runbook links, without a final slash:
  # external_labels: {syncpoint_manual: "https://docs.example/syncpoint"}

rule_files: [syncpoint.rules.yaml]

scrape_configs:
  - job_name: syncpoint
    static_configs:
      - targets: ["127.0.0.1:7979"]
    # syncpoint token create prometheus --role reader --days 365 > syncpoint.token
    authorization: {credentials_file: syncpoint.token}
    # A daemon on another machine is reached over TLS:
    # scheme: https
