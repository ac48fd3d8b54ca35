# Gives each pod its host name.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A node becomes ready only after it has reached the others.
  publishNotReadyAddresses: true
  selector: {{- include "atoll.selector" . | nindent 4 }}
  ports:
    - {name: cluster, port: 7433}
---
# Sends clients to a node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ quote .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "atoll.selector" . | nindent 4 }}
  ports:
    - {name: sql, port: 5433}
    - {name: http, port: 8080}
