{{- $name := .Release.Name }}
{{- $monitoring := .Values.monitoring }}
{{- $labels := merge (include "atoll.labels" . | fromYaml) $monitoring.labels }}
{{- if and $monitoring.enabled $monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ quote $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "atoll.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: {{ $monitoring.interval }}
      basicAuth:
        username: {name: {{ $name }}-metrics, key: username}
        password: {name: {{ $name }}-metrics, key: password}
      relabelings:
        # The alerts select this job.
        - {action: replace, targetLabel: job, replacement: atoll}
        # A pod's address changes when it restarts.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
      {{- if .Values.tls.enabled }}
      scheme: https
      tlsConfig:
        {{- with $monitoring.tlsConfig }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        serverName: {{ $name }}.{{ .Release.Namespace }}.svc
        ca:
          {{- with .Values.tls.existingSecret }}
          secret: {name: {{ quote . }}, key: ca.crt}
          {{- else }}
          secret: {name: {{ include "atoll.certificatesSecret" . }}, key: ca.pem}
          {{- end }}
        {{- end }}
      {{- end }}
{{- end }}
{{- if and $monitoring.enabled $monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ quote $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- .Files.Get "monitoring/alerts.yml" | nindent 2 }}
{{- end }}
{{- if and $monitoring.enabled $monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  namespace: {{ quote .Release.Namespace }}
  labels: {{- merge (dict "grafana_dashboard" "1") $labels | toYaml | nindent 4 }}
data:
  atoll.json: | {{- .Files.Get "monitoring/grafana.json" | nindent 4 }}
{{- end }}
