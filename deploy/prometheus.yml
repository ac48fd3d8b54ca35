# Prometheus in compose.yaml.
global:
  scrape_interval: 5s
rule_files:
  - alerts.yml
scrape_configs:
  # The alerts and the dashboard select this job name.
  - job_name: atoll
    basic_auth:
      username: prometheus
      password_file: /run/secrets/password
    static_configs:
      - targets: ["node1:8080", "node2:8080", "node3:8080"]
