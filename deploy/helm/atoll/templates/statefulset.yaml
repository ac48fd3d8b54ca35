{{- /*
Invariant: the pod NAME-N is node N, and its server sees neither another node's key nor a token for the Kubernetes API.
The pod's template does not depend on `replicas`.
*/}}
{{- $name := .Release.Name }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$" $name) }}
  {{- fail "the release's name must start with a letter, and have at most 40 letters, digits and hyphens" }}
{{- end }}
{{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and $existing (not (dig "metadata" "labels" "helm.sh/chart" "" $existing)) }}
  {{- fail (printf "the StatefulSet %s is not from this chart; delete it with --cascade=orphan to keep its pods" $name) }}
{{- end }}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.tls.enabled }}
{{- $clientSecret := ternary .Values.tls.existingSecret "" .Values.tls.enabled }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ int .Values.replicas }}
  ordinals: {start: 1}
  # The first pod cannot become ready without the others.
  podManagementPolicy: Parallel
  # A hook restarts the pods.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {{- include "atoll.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "atoll.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- merge (dict "kubectl.kubernetes.io/default-container" "atoll") .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "atoll.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-nodes
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "atoll.selector" . | nindent 20 }}
        {{- end }}
      {{- if .Values.zones.label }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: {{ quote .Values.zones.label }}
          whenUnsatisfiable: {{ .Values.zones.whenUnsatisfiable }}
          labelSelector:
            matchLabels: {{- include "atoll.selector" . | nindent 14 }}
      {{- end }}
      initContainers:
        - name: configure
          {{- include "atoll.scriptContainer" (list . "api" "configure") | nindent 10 }}
          env:
            - {name: ATOLL_CONFIG, value: /run/atoll/config/atoll.toml}
            - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: ZONE_LABEL, value: {{ quote .Values.zones.label }}}
            {{- include "atoll.settings" . | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /run/atoll/config}
            - {name: api, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            - {name: tmp, mountPath: /tmp}
        - name: certificate
          {{- include "atoll.scriptContainer" (list . "copy-certificate") | nindent 10 }}
          restartPolicy: Always
          env:
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
          startupProbe:
            exec: {command: [test, -e, /run/atoll/node/node.pem]}
            periodSeconds: 1
            failureThreshold: 600
          volumeMounts:
            - {name: certificates, mountPath: /run/atoll/all, readOnly: true}
            - {name: node, mountPath: /run/atoll/node}
      containers:
        - name: atoll
          {{- include "atoll.container" . | nindent 10 }}
          args: [serve]
          env:
            - name: ATOLL_NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - {name: ATOLL_CONFIG, value: /run/atoll/config/atoll.toml}
            {{- include "atoll.serverVariables" . | nindent 12 }}
            {{- with .Values.env }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- with .Values.envFrom }}
          envFrom: {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: sql, containerPort: 5433}
            - {name: cluster, containerPort: 7433}
            - {name: http, containerPort: 8080}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          startupProbe:
            httpGet: {path: /health, port: http, scheme: {{ $scheme }}}
            {{- toYaml .Values.probes.startup | nindent 12 }}
          livenessProbe:
            httpGet: {path: /health, port: http, scheme: {{ $scheme }}}
            {{- toYaml .Values.probes.liveness | nindent 12 }}
          readinessProbe:
            httpGet: {path: "/ready?require=majority", port: http, scheme: {{ $scheme }}}
            {{- toYaml .Values.probes.readiness | nindent 12 }}
          # The Service needs a moment to stop sending new connections.
          lifecycle:
            preStop: {sleep: {seconds: 3}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/atoll}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /run/atoll/config, readOnly: true}
            - {name: node, mountPath: /run/atoll/node, readOnly: true}
            - {name: password, mountPath: /run/atoll/password, readOnly: true}
            {{- if $clientSecret }}
            - {name: tls, mountPath: /run/atoll/tls, readOnly: true}
            {{- end }}
            {{- if .Values.backup.encryptionSecret }}
            - {name: backup-keys, mountPath: /run/atoll/backup, readOnly: true}
            {{- end }}
            {{- if .Values.backup.existingClaim }}
            - {name: backups, mountPath: /var/backups/atoll}
            {{- end }}
            {{- with .Values.volumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: config, emptyDir: {}}
        - {name: node, emptyDir: {medium: Memory}}
        - {name: certificates, secret: {secretName: {{ include "atoll.certificatesSecret" . }}, defaultMode: 0440}}
        {{- include "atoll.passwordVolume" . | nindent 8 }}
        - name: api
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 600}
              - configMap: {name: kube-root-ca.crt}
        {{- with $clientSecret }}
        - {name: tls, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
        {{- with .Values.backup.encryptionSecret }}
        - {name: backup-keys, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
        {{- with .Values.backup.existingClaim }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
        {{- with .Values.volumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
