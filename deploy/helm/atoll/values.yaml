# The values of the chart, with their defaults. See docs/operate/kubernetes.md. NAME stands for the release's name.

image:
  # The chart of a release names the published image. Otherwise this is required.
  repository: ""
  # By default, the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of nodes, at least three. Lowering it removes the last nodes from the cluster and deletes their volumes.
replicas: 3

# The server sizes its caches from the memory limit.
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 2Gi}

# Kubernetes does not let these change after the installation. To grow a volume, edit its claim.
storage:
  size: 20Gi
  # By default, the default storage class.
  className: ""

# Any server settings, with the structure of atoll.toml, such as {log: {format: json}, limits: {connections: 500}}.
# The chart sets the node's ID, zone, addresses and certificates.
settings: {}
# Additions to the server's container, in Kubernetes' syntax. Use them for secret settings, and for files.
env: []
envFrom: []
volumes: []
volumeMounts: []

zones:
  # The label of a Kubernetes node that names its zone. Reading it needs a ClusterRole. "" turns zones off.
  label: topology.kubernetes.io/zone
  # DoNotSchedule leaves a pod pending if it would make the zones uneven.
  whenUnsatisfiable: ScheduleAnyway

# The password of the superuser atoll, with which the hooks log in.
password:
  # By default, the chart generates the Secret NAME-password.
  existingSecret: ""
  key: password

# The certificates of the nodes. By default, the chart issues them into the Secret NAME-certificates, with the
# authority in the Secret NAME-authority.
certificates:
  # A Secret that you fill and renew with `atoll cert`: ca.pem, and node-N.pem and node-N-key.pem for each node.
  existingSecret: ""
  # Their validity, which must span several renewals.
  days: 365
  # When all certificates are renewed. Each upgrade also renews them.
  schedule: "17 3 * * 0"
  # Further host names or IP addresses under which clients reach the Service.
  extraNames: []
  clusterDomain: cluster.local

# TLS for clients.
tls:
  enabled: true
  # Whether SQL clients without TLS are rejected.
  required: true
  # A Secret with tls.crt and tls.key, such as cert-manager's. By default, each node presents its own certificate.
  # The hooks use channel binding, so the certificate must not be signed with Ed25519 or RSA-PSS.
  existingSecret: ""

service:
  type: ClusterIP
  annotations: {}

# Lets Kubernetes evict only one pod at a time.
disruptionBudget:
  enabled: true

# The timing of the probes, in Kubernetes' syntax.
probes:
  # A server gets an hour to recover from a crash.
  startup: {periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 1800}
  liveness: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
  readiness: {periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 3}

# Must exceed the setting shutdown_grace by 15 seconds.
terminationGracePeriodSeconds: 30

# A backup repository. The chart creates and alters it, but never drops it.
backup:
  name: vault
  # An S3 bucket, such as https://host/bucket. Set either this or existingClaim.
  url: ""
  # A claim of a volume that all nodes can mount (ReadWriteMany).
  existingClaim: ""
  # "" turns the schedule off, or keeps backups forever.
  every: 1 day
  keep: 14 days
  # Whether to archive the change log, for restores to a point in time.
  log: true
  # Further options of CREATE REPOSITORY, such as {region: eu-west-1}.
  options: {}
  # A Secret whose keys are further options: access_key and secret_key.
  credentialsSecret: ""
  # A Secret whose key backup.keys has the keys that encrypt the repository.
  encryptionSecret: ""

monitoring:
  # Creates the role helm_metrics, with its credentials in the Secret NAME-metrics, and the objects below.
  enabled: false
  # These two need the Prometheus Operator.
  podMonitor: true
  alerts: true
  # A ConfigMap that Grafana's sidecar finds by the label grafana_dashboard.
  dashboard: true
  # The labels by which your Prometheus selects its objects.
  labels: {}
  interval: 15s
  # Replaces the PodMonitor's tlsConfig, which expects a certificate for NAME.NAMESPACE.svc.
  tlsConfig: {}

# These apply to the nodes' pods.
podAnnotations: {}
podLabels: {}
# By default, the pods prefer different machines.
affinity: {}
priorityClassName: ""

# These also apply to the Jobs.
nodeSelector: {}
tolerations: []
podSecurityContext:
  runAsNonRoot: true
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# The resources of the Jobs, and of the containers beside the server.
helperResources:
  requests: {cpu: 10m, memory: 32Mi}
  limits: {memory: 256Mi}
