{{/* The variables of rollout.sh that describe the backup repository. */}}
{{- define "atoll.repositoryVariables" -}}
{{- $backup := .Values.backup }}
{{- $url := $backup.existingClaim | empty | ternary $backup.url "/var/backups/atoll" }}
{{- $options := merge (dict "url" $url "log" (ternary "on" "off" $backup.log)) $backup.options }}
{{- if $backup.encryptionSecret }}{{ $_ := set $options "encrypted" "on" }}{{ end }}
{{- $dropped := list }}
{{- range list "every" "keep" }}
  {{- if get $backup . }}{{ $_ := set $options . (get $backup .) }}{{ else }}{{ $dropped = append $dropped . }}{{ end }}
{{- end }}
{{- $lines := list }}
{{- range $option, $value := $options }}
  {{- $lines = append $lines (printf "%s '%s'" $option (replace "'" "''" $value)) }}
{{- end -}}
- {name: REPOSITORY, value: {{ if $url }}{{ quote $backup.name }}{{ else }}""{{ end }}}
- {name: REPOSITORY_OPTIONS, value: {{ include "atoll.literal" (join "\n" $lines) }}}
- {name: REPOSITORY_DROPPED_OPTIONS, value: {{ join " " $dropped | quote }}}
{{- end }}

{{/* The specification of a Job. It takes a list of the root context and the task: secrets, drain or rollout. */}}
{{- define "atoll.job" -}}
{{- $task := last . }}
{{- with first . }}
{{- $name := .Release.Name }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $certificates := .Values.certificates }}
{{- $hosts := list $name $service (print $service ".svc") (print $service ".svc." $certificates.clusterDomain) -}}
# A script that fails needs the operator. One whose pod is evicted starts again.
backoffLimit: 0
podFailurePolicy:
  rules:
    - action: Ignore
      onPodConditions: [{type: DisruptionTarget, status: "True"}]
ttlSecondsAfterFinished: 604800
template:
  metadata:
    labels:
      app.kubernetes.io/name: {{ quote $name }}
      app.kubernetes.io/component: {{ $task }}
  spec:
    {{- include "atoll.pod" . | nindent 4 }}
    serviceAccountName: {{ $name }}-jobs
    restartPolicy: Never
    # A script may be interrupted anywhere, and must not run beside its successor.
    terminationGracePeriodSeconds: 1
    containers:
      - name: {{ $task }}
        {{- $scripts := eq $task "secrets" | ternary (list . "api" $task) (list . "api" "cluster" $task) }}
        {{- include "atoll.scriptContainer" $scripts | nindent 8 }}
        env:
          - {name: NAME, value: {{ quote $name }}}
          - {name: NAMESPACE, value: {{ quote .Release.Namespace }}}
          - {name: SELECTOR, value: "app.kubernetes.io/name={{ $name }},app.kubernetes.io/component=node"}
          - {name: REPLICAS, value: {{ int .Values.replicas | quote }}}
          - {name: ISSUES_CERTIFICATES, value: {{ empty $certificates.existingSecret | quote }}}
          - {name: METRICS_ROLE, value: {{ ternary "helm_metrics" "" .Values.monitoring.enabled | quote }}}
          # `atoll config` and `atoll init` take the settings of one node.
          - {name: ATOLL_NODE_ID, value: "1"}
          {{- include "atoll.serverVariables" . | nindent 10 }}
          {{- if eq $task "rollout" }}
          {{- include "atoll.repositoryVariables" . | nindent 10 }}
          {{- end }}
          {{- if eq $task "secrets" }}
          - {name: CREATES_PASSWORD, value: {{ empty .Values.password.existingSecret | quote }}}
          - {name: PASSWORD_KEY, value: {{ quote .Values.password.key }}}
          - {name: CERTIFICATE_DAYS, value: {{ int $certificates.days | quote }}}
          - {name: CLUSTER_DOMAIN, value: {{ quote $certificates.clusterDomain }}}
          - {name: SERVICE_HOSTS, value: {{ concat $hosts $certificates.extraNames | join " " | quote }}}
          {{- include "atoll.settings" . | nindent 10 }}
          {{- with .Values.env }}{{ toYaml . | nindent 10 }}{{ end }}
        envFrom: {{- toYaml .Values.envFrom | nindent 10 }}
          {{- end }}
        volumeMounts:
          - {name: tmp, mountPath: /tmp}
          {{- if ne $task "secrets" }}
          - {name: password, mountPath: /run/atoll/password, readOnly: true}
          {{- end }}
          {{- if eq $task "rollout" }}
          - {name: node, mountPath: /run/atoll/node, readOnly: true}
          {{- if .Values.monitoring.enabled }}
          - {name: metrics, mountPath: /run/atoll/metrics, readOnly: true}
          {{- end }}
          {{- if .Values.backup.credentialsSecret }}
          - {name: credentials, mountPath: /run/atoll/credentials, readOnly: true}
          {{- end }}
          {{- end }}
    volumes:
      - {name: tmp, emptyDir: {medium: Memory}}
      {{- if ne $task "secrets" }}
      {{- include "atoll.passwordVolume" . | nindent 6 }}
      {{- end }}
      {{- if eq $task "rollout" }}
      - name: node
        secret:
          secretName: {{ include "atoll.certificatesSecret" . }}
          defaultMode: 0440
          items:
            - {key: ca.pem, path: ca.pem}
            - {key: node-1.pem, path: node.pem}
            - {key: node-1-key.pem, path: node-key.pem}
      {{- if .Values.monitoring.enabled }}
      - {name: metrics, secret: {secretName: {{ $name }}-metrics, defaultMode: 0440}}
      {{- end }}
      {{- with .Values.backup.credentialsSecret }}
      - {name: credentials, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
      {{- end }}
      {{- end }}
{{- end }}
{{- end }}
