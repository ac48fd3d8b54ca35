# prometheus --config.file=monitoring/prometheus.yml
global:
  scrape_interval: 15s
rule_files:
  - alerts.yml
scrape_configs:
  - job_name: atoll
    # List every node of the cluster.
    static_configs:
      - targets: ['127.0.0.1:8080']
