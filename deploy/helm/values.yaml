# Default values of the Holdfast chart. docs/how-to/containers.md describes the procedures.

# Number of nodes: 1 for development, or 3 and more. Raise it to grow the cluster.
replicas: 3
# Confirms that `replicas` may be lowered to this number. Drain the surplus nodes first. It
# counts only in the upgrade that sets it.
shrinkTo: 0
# Confirms a risky change for this one revision of the release. The chart tells you when to set it.
confirmRevision: 0
# "RollingUpdate" restarts the pods one at a time after a change. With "OnDelete", a pod is updated
# only when you delete it; use that to repair a pod that is not ready.
updateStrategy: RollingUpdate

# ID of the cluster, in quotes. Set it after the installation. If all volumes are lost, the pods
# then wait for you instead of bootstrapping an empty cluster.
clusterId: ""
# Bootstraps the cluster with authentication enabled, so that only `root` has access until you add
# users. Recommended. An existing cluster needs `holdfast auth enable`, but set this there too, or
# the cluster returns without authentication after all volumes are lost.
initialAuth: false

image:
  # The image is built from deploy/Containerfile. Push it to a registry that your cluster can reach.
  repository: holdfast
  # Empty means the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets with credentials for the registry.
  pullSecrets: []

# Prefix of all object names. Empty means RELEASE-holdfast, or RELEASE if that contains "holdfast".
# It cannot be changed later, because the names of the volumes depend on it.
fullnameOverride: ""
# DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# One volume for each node. Kubernetes does not allow these values to change after the installation.
storage:
  # Besides the data, allow 4 GiB for the journal and space for LSM compactions.
  size: 20Gi
  # Empty means the default StorageClass. Write latency depends on how fast the volume syncs.
  className: ""

# The memory limit is required, because a node sizes its caches from it: 1/32 each for the read
# cache and for indexes. Use `config.engine` for other sizes. A CPU limit is not set, because
# throttling delays heartbeats.
resources:
  requests:
    cpu: 500m
    memory: 1Gi
  limits:
    memory: 2Gi

# Further settings of the nodes, by section and key as in config/reference.toml. A change restarts
# the pods one at a time. For example:
#   config:
#     engine: {cache_bytes: 512MiB}
#     log: {level: debug}
config: {}

tls:
  # Source of the certificates:
  #   chart:       the chart creates a CA once, and issues the certificates. This needs `helm install`
  #                and `helm upgrade`; `helm template` would create a new CA each time.
  #   certManager: cert-manager issues and renews them.
  #   secret:      you provide them.
  #   none:        no TLS. Everyone who can reach a pod can act as a client or as a node.
  source: chart
  # Users that get a client certificate, each in the Secret FULLNAME-client-USER. The administrator
  # `root` always gets one. Only for the sources `chart` and `certManager`.
  clients: []
  # Further host names of the cluster, such as that of a load balancer. They are added to the node
  # certificate, and the console accepts them. Do not list the server names of tenants.
  extraNames: []
  # Name of a ConfigMap whose entry `ca.crt` has all trusted CAs. Empty means `ca.crt` in the Secret
  # of each certificate. Replacing or renewing a CA without an outage needs such a bundle.
  trustBundle: ""
  chart:
    # Validity of the node and client certificates. After half of it, `helm upgrade` renews them.
    # The CA is valid for 20 years.
    days: 1825
  certManager:
    # An issuer that signs only for this cluster, and that fills in `ca.crt`, such as a CA issuer.
    issuerRef:
      name: ""
      kind: Issuer
      group: cert-manager.io
    duration: 2160h
  secret:
    # Name of a Secret with `ca.crt`, `tls.crt` and `tls.key`, which all nodes share.
    name: ""
    # Names that identify a node certificate (`peer_tls.allowed_names`). No client certificate may
    # contain one of them.
    allowedNames: ["holdfast://node"]

# The Service for clients, with the client port 7401, which all tenants share.
service:
  type: ClusterIP
  # Also publishes the HTTP port 7421: the console, the REST API, and /metrics, which needs no
  # certificate.
  http: true
  annotations: {}

# Whether nodes must run on different hosts ("required") or only should ("preferred"). Use
# "required" in production. Pods also spread over zones where they can.
hostSpread: preferred
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
# Further volumes of the nodes, and their mounts, such as a file for `config.tls.revoked`.
extraVolumes: []
extraVolumeMounts: []

# Applies to the nodes and to the backup pod. Set the three IDs to null if the platform assigns them.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  # With "Always", every start would make all data files group-writable.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# A Deployment that runs `holdfast backup run`.
backup:
  # An s3://, gs:// or az:// URL, or a directory below /backups. Empty disables backups.
  store: ""
  # Name of an existing PersistentVolumeClaim to mount at /backups. Required for a directory.
  claim: ""
  # Time between backups, and between full backups.
  every: 5m
  fullEvery: 24h
  # Retention period, such as 14d. Empty means that nothing is deleted.
  keep: ""
  # Name of a Secret whose entries become environment variables, such as AWS_ACCESS_KEY_ID.
  credentialsSecret: ""
  # Name of a Secret whose entry `backup.key` encrypts the backups. Only encrypted backups have
  # the server keys of tenants.
  keySecret: ""
  # Name of a Secret with the client certificate (`ca.crt`, `tls.crt`, `tls.key`). Empty means that
  # of `root`. Required if `tls.source` is `secret`.
  clientSecret: ""
  # An existing ServiceAccount, and pod labels, for a workload identity.
  serviceAccountName: ""
  podLabels: {}
  # Further options, such as ["--store-endpoint", "https://store.example.org"].
  extraArgs: []
  resources:
    requests:
      cpu: 100m
      memory: 256Mi

monitoring:
  # Creates a PodMonitor for the Prometheus Operator.
  podMonitor: false
  # Creates a PrometheusRule with the rules of config/alerts.yml.
  alerts: false
  # Creates a ConfigMap with config/grafana.json, labeled for Grafana's dashboard sidecar.
  dashboard: false
  # Value of the `job` label. Give each cluster that one Prometheus scrapes its own.
  job: holdfast
  # If set, a second job with this name scrapes all etcd keyspaces under etcd's metric names. The
  # usual rules for etcd select the jobs whose name contains "etcd".
  etcdJob: ""
  # Secret whose key `token` holds an API key of any user. Without it, scrapes omit the tenants.
  tokenSecret: ""
  # Labels by which your Prometheus selects PodMonitors and PrometheusRules.
  labels: {}
