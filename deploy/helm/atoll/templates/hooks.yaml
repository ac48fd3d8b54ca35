{{- /*
The hooks share one name, so each deletes its predecessor. A hook that is still waiting after Helm's timeout therefore
never acts on the values of an earlier upgrade.
*/}}
{{- range $weight, $hook := list
    (list "secrets" "post-install,pre-upgrade,pre-rollback")
    (list "drain" "pre-upgrade,pre-rollback")
    (list "rollout" "post-install,post-upgrade,post-rollback") }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-hook
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "atoll.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ last $hook }}
    helm.sh/hook-weight: {{ quote $weight }}
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-output-log-policy: hook-failed
spec: {{- include "atoll.job" (list $ (first $hook)) | nindent 2 }}
{{- end }}
