{{/* The labels that select the nodes' pods. They equal those of the manifest of 0.5, whose pods the chart adopts. */}}
{{- define "atoll.selector" -}}
app.kubernetes.io/name: {{ .Release.Name | quote }}
app.kubernetes.io/component: node
{{- end }}

{{- define "atoll.labels" -}}
app.kubernetes.io/name: {{ .Release.Name | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "atoll.passwordSecret" -}}
{{ .Values.password.existingSecret | default (printf "%s-password" .Release.Name) | quote }}
{{- end }}

{{- define "atoll.certificatesSecret" -}}
{{ .Values.certificates.existingSecret | default (printf "%s-certificates" .Release.Name) | quote }}
{{- end }}

{{/* Quotes a command or a variable's value, in which Kubernetes would otherwise expand $(NAME) and $$. */}}
{{- define "atoll.literal" -}}
{{ replace "$" "$$" . | toJson }}
{{- end }}

{{/* A value in TOML. toToml would write integers as floats. JSON's scalars are valid TOML. */}}
{{- define "atoll.toml" -}}
{{- $items := list }}
{{- if kindIs "map" . }}
  {{- range $key, $value := . }}
    {{- $items = append $items (printf "%s = %s" (toJson $key) (include "atoll.toml" $value)) }}
  {{- end }}
  {{- printf "{%s}" (join ", " $items) }}
{{- else if kindIs "slice" . }}
  {{- range . }}{{ $items = append $items (include "atoll.toml" .) }}{{ end }}
  {{- printf "[%s]" (join ", " $items) }}
{{- else }}
  {{- toJson . }}
{{- end }}
{{- end }}

{{/* The variable with the text of atoll.toml. */}}
{{- define "atoll.settings" -}}
{{- $lines := list }}
{{- range $key, $value := .Values.settings }}
  {{- $lines = append $lines (printf "%s = %s" (toJson $key) (include "atoll.toml" $value)) }}
{{- end -}}
- {name: SETTINGS, value: {{ include "atoll.literal" (join "\n" $lines) }}}
{{- end }}

{{/* The settings that the chart chooses. They follow ATOLL_NODE_ID, and override atoll.toml. */}}
{{- define "atoll.serverVariables" -}}
{{- $name := .Release.Name -}}
# The list does not grow with the cluster, so that scaling restarts no pod.
- name: ATOLL_JOIN
  value: {{ $name }}-1.{{ $name }}-nodes:7433,{{ $name }}-2.{{ $name }}-nodes:7433,{{ $name }}-3.{{ $name }}-nodes:7433
- {name: ATOLL_CLUSTER_ADDR, value: "0.0.0.0:7433"}
- {name: ATOLL_CLUSTER_ADVERTISE, value: "{{ $name }}-$(ATOLL_NODE_ID).{{ $name }}-nodes:7433"}
- {name: ATOLL_CLUSTER_CA, value: /run/atoll/node/ca.pem}
- {name: ATOLL_CLUSTER_CERT, value: /run/atoll/node/node.pem}
- {name: ATOLL_CLUSTER_KEY, value: /run/atoll/node/node-key.pem}
- {name: ATOLL_PASSWORD_FILE, value: /run/atoll/password/password}
{{- if .Values.tls.enabled }}
{{- $usesOwn := empty .Values.tls.existingSecret }}
- {name: ATOLL_TLS_CERT, value: /run/atoll/{{ ternary "node/node.pem" "tls/tls.crt" $usesOwn }}}
- {name: ATOLL_TLS_KEY, value: /run/atoll/{{ ternary "node/node-key.pem" "tls/tls.key" $usesOwn }}}
- {name: ATOLL_TLS_REQUIRED, value: {{ .Values.tls.required | quote }}}
{{- end }}
{{- if .Values.backup.encryptionSecret }}
- {name: ATOLL_BACKUP_KEY_FILE, value: /run/atoll/backup/backup.keys}
{{- end }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "atoll.pod" -}}
# Service links would add variables such as ATOLL_PORT, which look like settings.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "atoll.container" -}}
{{- $repository := required "image.repository is required" .Values.image.repository -}}
image: {{ printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/*
The fields of a container that runs scripts. It takes a list of the root context and the scripts' names.
The text is part of the pod, because a hook that precedes an upgrade would find the previous release's ConfigMap.
*/}}
{{- define "atoll.scriptContainer" -}}
{{- $root := first . }}
{{- $text := "" }}
{{- range rest . }}{{ $text = print $text ($root.Files.Get (printf "scripts/%s.sh" .)) }}{{ end }}
{{- include "atoll.container" $root }}
resources: {{- toYaml $root.Values.helperResources | nindent 2 }}
command:
  - bash
  - -c
  - | {{- replace "$" "$$" $text | trim | nindent 4 }}
{{- end }}

{{- define "atoll.passwordVolume" -}}
- name: password
  secret:
    secretName: {{ include "atoll.passwordSecret" . }}
    defaultMode: 0440
    items: [{key: {{ .Values.password.key | quote }}, path: password}]
{{- end }}
