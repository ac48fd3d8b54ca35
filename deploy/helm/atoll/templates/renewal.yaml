{{- if not .Values.certificates.existingSecret }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-renew
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.certificates.schedule }}
  concurrencyPolicy: Replace
  jobTemplate:
    spec: {{- include "atoll.job" (list . "secrets") | nindent 6 }}
{{- end }}
