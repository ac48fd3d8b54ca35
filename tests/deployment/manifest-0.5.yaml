# The manifest that 0.5 shipped as deploy/kubernetes.yaml. kubernetes_migration_test.py starts from it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: atoll
data:
  ATOLL_JOIN: atoll-1.atoll-nodes:7433,atoll-2.atoll-nodes:7433,atoll-3.atoll-nodes:7433
  ATOLL_CLUSTER_ADDR: 0.0.0.0:7433
  ATOLL_CLUSTER_CA: /run/atoll/ca.pem
  ATOLL_CLUSTER_CERT: /run/atoll/node.pem
  ATOLL_CLUSTER_KEY: /run/atoll/node-key.pem
---
# Gives each pod its host name.
apiVersion: v1
kind: Service
metadata:
  name: atoll-nodes
spec:
  clusterIP: None
  # A node becomes ready only after it has reached the others.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: atoll, app.kubernetes.io/component: node}
  ports:
    - {name: cluster, port: 7433}
---
# Sends clients to a node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: atoll
spec:
  selector: {app.kubernetes.io/name: atoll, app.kubernetes.io/component: node}
  ports:
    - {name: sql, port: 5433}
    - {name: http, port: 8080}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: atoll
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: atoll, app.kubernetes.io/component: node}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: atoll
spec:
  serviceName: atoll-nodes
  replicas: 3
  ordinals: {start: 1}
  # The first pod cannot become ready without the others.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: atoll, app.kubernetes.io/component: node}
  template:
    metadata:
      labels: {app.kubernetes.io/name: atoll, app.kubernetes.io/component: node}
    spec:
      automountServiceAccountToken: false
      # Service links would add variables such as ATOLL_PORT, which look like settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: atoll, app.kubernetes.io/component: node}
      containers:
        - name: atoll
          image: registry.example.com/atoll
          args: [serve]
          envFrom:
            - configMapRef: {name: atoll}
          env:
            - name: ATOLL_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: ATOLL_CLUSTER_ADVERTISE
              value: atoll-$(ATOLL_NODE_ID).atoll-nodes:7433
            - name: ATOLL_PASSWORD_FILE
              value: /run/atoll/password
          ports:
            - {name: sql, containerPort: 5433}
            - {name: cluster, containerPort: 7433}
            - {name: http, containerPort: 8080}
          # The server sizes its caches from the memory limit.
          resources:
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          # A new node listens beyond loopback only after it has joined the cluster, so it gets an hour.
          startupProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 5
            failureThreshold: 720
          livenessProbe:
            httpGet: {path: /health, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          # A rolling update stops the next pod as soon as this passes, so it also waits for the node's replicas.
          readinessProbe:
            httpGet: {path: "/ready?require=majority", port: http}
            periodSeconds: 2
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/atoll}
            - {name: secrets, mountPath: /run/atoll/password, subPath: atoll.password}
            - {name: secrets, mountPath: /run/atoll/ca.pem, subPath: ca.pem}
            - {name: secrets, mountPath: /run/atoll/node.pem, subPathExpr: node-$(ATOLL_NODE_ID).pem}
            - {name: secrets, mountPath: /run/atoll/node-key.pem, subPathExpr: node-$(ATOLL_NODE_ID)-key.pem}
      volumes:
        - name: secrets
          secret: {secretName: atoll}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
# Initializes the cluster if necessary, with the settings and the certificate of node 1.
# It is not a Job, because the image of a Job cannot be changed by applying the manifest again.
apiVersion: v1
kind: Pod
metadata:
  name: atoll-init
  labels: {app.kubernetes.io/name: atoll, app.kubernetes.io/component: init}
spec:
  restartPolicy: OnFailure
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: init
      image: registry.example.com/atoll
      args: [init, --wait, 10min]
      envFrom:
        - configMapRef: {name: atoll}
      env:
        - name: ATOLL_NODE_ID
          value: "1"
        - name: ATOLL_CLUSTER_ADVERTISE
          value: atoll-1.atoll-nodes:7433
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: secrets, mountPath: /run/atoll/ca.pem, subPath: ca.pem}
        - {name: secrets, mountPath: /run/atoll/node.pem, subPath: node-1.pem}
        - {name: secrets, mountPath: /run/atoll/node-key.pem, subPath: node-1-key.pem}
  volumes:
    - name: secrets
      secret: {secretName: atoll}
