# See docs/operate/kubernetes.md. The resources are named after the release.

# Required. Build it from deploy/Dockerfile.
image: ""
imagePullSecrets: []

# The number of nodes, at least 3. Change it only with `helm upgrade`, which drains the nodes that leave.
replicas: 3
# Rejects other changes to the number of pods, such as `kubectl scale`. It needs two cluster-scoped resources.
scaleGuard: true

# Unique among linked clusters, and fixed after the installation. The default is the release's name.
clusterName: ""
clusterDomain: cluster.local
# An existing Secret with `token` and `admin.key`. The default is RELEASE-auth.
authSecret: ""

tls:
  # Cannot be changed by a rolling update.
  enabled: true
  # An existing Secret with tls.crt, tls.key and ca.crt. By default, the chart creates a CA and a certificate.
  secret: ""
# Further DNS names that clients use. They are added to the generated certificate and to the console's hosts.
extraHosts: []

# Spreads the pods evenly across zones, and the replicas of each shard too. Needs Kubernetes 1.35.
zones: false
# Two pods on one host can hold a quorum. Turn this off only for a trial.
onePodPerHost: true

service:
  type: ClusterIP
  annotations: {}

nats:
  enabled: true

# Accepts Kafka clients on port 9092. Each pod advertises its own DNS name.
kafka:
  enabled: false

gateway:
  # An existing Secret with tls.crt, tls.key and ca.crt for links to other clusters. Enables the gateway port.
  secret: ""
  # HOST:PORT at which other clusters reach the gateway Service. By default, each pod advertises its own DNS name.
  advertise: ""
  # For example: ["us us.example.com:7414 allow=read,mirror"]
  remotes: []
  service:
    type: ClusterIP
    annotations: {}

# Needs the Prometheus Operator.
podMonitor:
  enabled: false
  # Required if enabled: a Secret whose entry `key` is the API key of a user with the role `observer`.
  keySecret: ""
  labels: {}

backup:
  # Set one of these to enable backups: s3://BUCKET/PREFIX, or an existing PersistentVolumeClaim.
  url: ""
  claim: ""
  every: 1h
  keep: 7days
  # A Secret whose entry `key` encrypts the backups: 32 random bytes in base64.
  encryptionKeySecret: ""
  # Credentials for S3: a Secret with AWS_* variables, or a service account with a cloud identity.
  secret: ""
  serviceAccountName: ""
  # Like the nodes' settings of the same names, which do not apply to the backup pod.
  env: {}
  extraVolumes: []
  extraVolumeMounts: []

# Issuers of tokens by name, with the settings of `mainstem apply`. A Job registers them after each installation or upgrade.
# To remove one, also run `mainstem issuer rm`. With `kubernetes`, the nodes' pods get a service-account token.
# For example: { k8s-eu: { kubernetes: true, audiences: [mainstem] } }
issuers: {}

# The nodes' service account, for example with a cloud identity for tiered storage.
serviceAccount:
  create: false
  # The default is the release's name with `create`, and otherwise the namespace's default account.
  name: ""
  # Requires `create`.
  annotations: {}

storage:
  size: 20Gi
  className: ""

resources:
  requests: { cpu: "1", memory: 1Gi }
  limits: { memory: 2Gi }
# For the backup and scale-down pods.
clientResources:
  requests: { cpu: 100m, memory: 128Mi }
  limits: { memory: 1Gi }

# Further server settings from docs/reference/config.md, such as MAINSTEM_LOG_LEVEL: debug.
env: {}
# A Secret with further environment variables, such as the S3 credentials for tiered storage.
envSecret: ""
# Further volumes of the nodes, such as a private CA or a shared directory for tiered storage.
extraVolumes: []
extraVolumeMounts: []
podAnnotations: {}
nodeSelector: {}
tolerations: []
