# Loads monitoring/grafana.json, which compose.yaml mounts in this directory.
apiVersion: 1
providers:
  - name: Atoll
    type: file
    options:
      path: /etc/grafana/dashboards
