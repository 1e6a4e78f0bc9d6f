# "Kubernetes" in the book has examples.

# The number of members: 1 to 128. Change it with `helm upgrade`, which also adds and removes the members.
replicas: 3
# Data groups keep new topics and cache slots on three members each. Plan 8 for every 3 members. They are never removed.
# One upgrade cannot both add data groups and remove members.
dataGroups: 0
# Requires a different node for each member. Otherwise that is only preferred.
separateNodes: false
# Spreads the pods over the zones, and gives each member the zone in its pod's label topology.kubernetes.io/zone.
zones: false

image:
  repository: triune
  tag: ""                 # the default is the chart's appVersion
  pullPolicy: IfNotPresent
imagePullSecrets: []

# An upgrade cannot change these two. `helm uninstall` keeps the claims and the generated Secrets.
storage:
  size: 10Gi
  className: ""

# The memory limit is each member's budget. Keep the request equal to it.
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 2Gi}

# How long the key-value store keeps old revisions. With 0 it keeps all, until its quota is full.
history: 1h

# Without these Secrets, the chart generates them.
tlsSecret: ""             # with ca.crt, tls.crt and tls.key
rootSecret: ""            # with the key `password`, for the user root

# Each user has the flags of `triune user set`, and a Secret with the key `password` unless it needs none:
#   web: {secret: web-triune, permissions: [--prefix=order, --cache=jobs]}
users: {}
# Each SQL source has a Secret with the database's URL, and a user of the same name:
#   shop: {secret: shop-database, key: url}
sources: {}

# Single sign-on. For the tokens of service accounts, `kubectl get --raw /.well-known/openid-configuration` shows the issuer.
oidc:
  issuer: ""
  audience: triune
  rolesClaim: ""
  rolePrefix: ""
  caSecret: ""            # with ca.crt, if the issuer's server has a private CA
  inCluster: false        # the issuer is this cluster's API server

# The members' service account. With a cloud IAM role, the buckets need no access key.
serviceAccount:
  name: ""                # an existing one; otherwise the chart creates it
  annotations: {}

# A URL is s3://BUCKET[/PREFIX], or the path of a volume that all members share. All URLs use the S3 settings here,
# unless they end in ?region=REGION or ?endpoint=URL.
bucket:
  url: ""                 # for tiered topics
  endpoint: ""            # for a service other than AWS, such as http://minio:9000
  region: ""
  secret: ""              # with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY

# Continuous archiving, for point-in-time recovery.
archive:
  url: ""
  retention: 7d
  recipient: ""           # age public keys to encrypt it to; the cluster keeps them until this is `none`
  allowStandby: false     # lets `triune promote`, and so anyone who can write to the archive, stop this cluster
  identitySecret: ""      # with the age private key as `identity`, for a restore or a standby

# Restores the volumes of a new installation from an archive or a backup. Only `helm install` can do that.
restore:
  from: ""
  at: ""                  # such as 2026-12-29T14:03:07Z; an archive needs it
  exact: false            # keeps revisions and offsets; only for a copy that no client of the old cluster uses

# Runs a new installation as a standby that replays this archive until `triune promote`.
standby:
  url: ""

# A PodMonitor and the alerts, for the Prometheus Operator.
monitoring:
  enabled: false
  alerts: true            # they cover all clusters that one Prometheus scrapes, so it needs them once
  labels: {}              # must match your Prometheus' selectors for both
  secret: ""              # with `username: prometheus` and `password`; otherwise the chart generates it

# Only members reach the peer port, if your network plugin enforces policies.
networkPolicy:
  enabled: true
  clients: []             # allowed sources for the other ports, as in a NetworkPolicy's `from`; the default is everyone

# Load balancers for clients outside Kubernetes: NAME.DOMAIN for the cluster, and NAME-0.DOMAIN and so on for its members.
external:
  domain: ""
  sourceRanges: []        # required with a domain, such as [10.0.0.0/8]
  annotations: {}

# For the members: more flags of `triune start`, such as --protocol=zab, variables and volumes.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

affinity: {}              # replaces the rule that keeps the members on different nodes
nodeSelector: {}
tolerations: []
priorityClassName: ""
commonLabels: {}          # for all objects and pods
podLabels: {}             # for the pods of the members and of the Jobs
podAnnotations: {}        # for the pods of the members
clusterDomain: cluster.local
listenHost: 0.0.0.0       # "::" if the pods have IPv6 addresses

# For all pods. Any user works. Where the platform assigns one, as OpenShift does, set the three IDs to null.
podSecurityContext:
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}

# Stops all pods, and keeps the members and their volumes. Set it back with `helm upgrade --no-hooks`.
stopped: false
# The Job that adds and removes members before each upgrade and rollback. Without it, run `triune member set` yourself.
membersJob: true
# Its timeout, which includes moving the data groups of surplus members. Keep it below Helm's --timeout.
membersJobSeconds: 240
