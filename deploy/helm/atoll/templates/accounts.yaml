{{- /* The rules do not depend on the values, because hooks before an upgrade have the previous rights. */}}
{{- $name := .Release.Name }}
{{- $namespace := .Release.Namespace }}
{{- range list "nodes" "jobs" }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-{{ . }}
  namespace: {{ quote $namespace }}
  labels: {{- include "atoll.labels" $ | nindent 4 }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-jobs
  namespace: {{ quote $namespace }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}-authority, {{ $name }}-certificates, {{ $name }}-metrics, {{ $name }}-password]
    verbs: [get]
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-certificates], verbs: [patch]}
  - {apiGroups: [""], resources: [secrets, pods/eviction], verbs: [create]}
  - {apiGroups: [""], resources: [pods], verbs: [get, list, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, patch, delete]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ quote $name }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-jobs
  namespace: {{ quote $namespace }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-jobs}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-jobs, namespace: {{ quote $namespace }}}
{{- if .Values.zones.label }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: atoll:{{ $namespace }}:{{ $name }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: atoll:{{ $namespace }}:{{ $name }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "atoll:{{ $namespace }}:{{ $name }}"}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-nodes, namespace: {{ quote $namespace }}}
{{- end }}
