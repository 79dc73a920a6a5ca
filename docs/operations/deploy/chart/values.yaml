# ../../kubernetes.md explains how to use these values.
image:
  # Required: where you pushed the image.
  repository: ""
  # By default, the chart's version.
  tag: ""
  pullSecrets: []

# The objects are called RELEASE-tidelog, or RELEASE if that contains "tidelog".
nameOverride: ""
fullnameOverride: ""
# Whether to keep the names and labels of chart 0.2.0. Helm detects that, but `helm template` can't.
legacyNames: auto

# At least 3, or 1 for development. Before you lower it, run `tidelog cluster remove`.
replicas: 3
clusterDomain: cluster.local

# Kubernetes doesn't let an upgrade change these.
storage:
  size: 100Gi
  className: ""
  # With a size, each pod gets a second volume for wal.dir.
  wal: {size: "", className: ""}

resources:
  requests: {cpu: "1", memory: 2Gi}
  # The node fits its memory budgets to the limit. It can't see the request.
  limits: {memory: 2Gi}
nodeSelector: {}
tolerations: []
podAnnotations: {}
podLabels: {}
priorityClassName: ""
# With `required`, no two pods share a machine.
antiAffinity: preferred

# These override single keys of the chart's defaults, which pass the Pod Security level
# `restricted`. "" removes a key, as OpenShift needs for runAsUser, runAsGroup and fsGroup.
podSecurityContext: {}
securityContext: {}

# These are appended to the pod's `env`, `volumes` and `volumeMounts`.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Tidelog's settings, such as `num.partitions: 6`. They override the chart's.
settings: {}

# Credentials for the bucket in the setting remote.storage.url.
remoteStorage:
  # A Secret with the variables of its key, such as AWS_ACCESS_KEY_ID or AZURE_STORAGE_KEY.
  secretName: ""
  # Or an existing service account whose role or workload identity may use the bucket.
  serviceAccountName: ""

mirrors:
  # A Secret with NAME.properties for each mirror. Its files appear in /etc/tidelog/mirrors.
  secretName: ""
  copyBack:
    # The mirrors that keep a way back. Each gets a Deployment that runs `tidelog mirror copy-back`.
    names: []
    # A Secret like the one above, whose user may write to the source. By default, that one.
    secretName: ""
    resources:
      requests: {cpu: 250m, memory: 256Mi}
      limits: {memory: 512Mi}

registry:
  # Serves the schema registry on port 8081 of the Service NAME-bootstrap, with the cluster's TLS and users.
  enabled: false

# Spreads the pods over zones, and makes each pod's zone its broker.rack. Needs Kubernetes 1.35.
zonesAsRacks: false

tls:
  # A Secret with tls.crt, tls.key and ca.crt. It turns on TLS for all ports.
  secretName: ""
  # The subject of that certificate. Its holder is a node and a super user.
  subject: CN=tidelog

users:
  # A Secret with each user's password under the user's name. It turns on SCRAM and ACLs.
  secretName: ""
  # The users that a new cluster creates.
  names: [admin]
  superUsers: [admin]

external:
  # Gives each pod a load balancer, which clients must reach as POD.DOMAIN:9094.
  domain: ""
  # Uses node ports in place of load balancers: this one to bootstrap, and the next ones for the pods.
  firstNodePort: 0
  annotations: {}
  # The networks that may reach the load balancers. Node ports need a firewall instead.
  sourceRanges: []

updates:
  # How long a deleted pod keeps serving while the cluster depends on it.
  canStopTimeoutSeconds: 1800
  # How long a new pod is not ready, and gets no leadership back. It must outlast the DNS caches: by
  # default, 30 s in CoreDNS and then 30 s in Java.
  readinessDelaySeconds: 60

monitoring:
  # Creates a PodMonitor and the alerts. Needs the Prometheus Operator.
  enabled: false
  # Also provides Kafka's metric names, with the labels that Strimzi's dashboards and alerts select.
  kafkaMetrics: false
  # Each cluster that one Prometheus scrapes needs its own job.
  job: tidelog
  # The labels that your Prometheus selects.
  labels: {}
  # With users: a Secret with the `username` and `password` of one that may describe the cluster.
  loginSecretName: ""
