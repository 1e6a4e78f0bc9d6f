# The number of members: 1 to 128. Change it with `helm upgrade`, which also adds and removes the members. Without
# dataGroups, every member stores all records.
replicas: 3
# Data groups keep the records of new topics on three members each. Plan 8 for every 3 members that you will have.
# You can raise the number later, but groups are never removed.
dataGroups: 0
# Spreads the pods over the zones, and gives each member the zone in its pod's label topology.kubernetes.io/zone.
zones: false
# Stops all pods, and keeps the members and their volumes. Set it back with `helm upgrade --no-hooks`.
stopped: false
# The Job that adds and removes members before each upgrade and rollback. Without it, run `triune member set` yourself.
membersJob: true
# Its time limit, which includes moving the data groups of surplus members. Keep it below Helm's --timeout.
membersJobSeconds: 240

image:
  repository: triune
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# More flags of `triune start`, such as --groups=3, and more variables.
extraArgs: []
extraEnv: []

# A Secret with ca.crt, tls.crt and tls.key. Without one, the chart creates a CA and a certificate for ten years.
tlsSecret: ""
# A Secret whose key `password` has the password of the user root. Without one, the chart creates it.
rootSecret: ""

# Object storage for topics with remote.storage.enable=true.
bucket:
  # s3://BUCKET or s3://BUCKET/PREFIX. Without it, no topic can be tiered.
  url: ""
  # For a service other than AWS, such as http://minio:9000.
  endpoint: ""
  region: ""
  # A Secret whose keys become variables: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  secret: ""

# The archive, from which any second can be restored. It uses the endpoint, region and secret of `bucket`.
archive:
  # s3://BUCKET or s3://BUCKET/PREFIX.
  url: ""
  # How far back it reaches.
  keep: 7d

# Kubernetes does not let an upgrade change these two.
storage:
  size: 10Gi
  className: ""

# The memory limit is each member's budget. Near it, writes that add data are refused. By default the key-value store's
# quota is an eighth of it, and each of the cache's two classes may use a quarter. Keep the request equal to the limit.
resources:
  requests:
    cpu: 500m
    memory: 2Gi
  limits:
    memory: 2Gi

# The default prefers a different node for each member.
affinity: {}
nodeSelector: {}
tolerations: []
podAnnotations: {}

clusterDomain: cluster.local
# Use "::" if the pods have IPv6 addresses.
listenHost: 0.0.0.0
