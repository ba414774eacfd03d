# The name given to `generation setup --cluster`. Empty: the release's name.
cluster: ""
# Each needs a certificate in the secret RELEASE-certs. An upgrade of a store refuses a lower number until the nodes beyond it are decommissioned.
nodes: 3
# Stand in for a Redis server: a new cluster's databases are unsharded and do not evict, and `redis.enabled` is on. For the application's
# password, give `generation setup` the flag --as-redis too.
asRedis: false
# Be a cache: no entry on a disk, and lost shards start again empty. It cannot change after the installation. The volumes hold only the
# cluster's records, and 1Gi is their default size.
asCache: false
# Be a replicated LRU cache: a new store evicts the least recently used entries when it is full, instead of refusing writes. To change a
# running store, also run `generation cluster config set policy lru`.
evict: false
# Copies of each shard in a new cluster: 1, 3 or 5. 0: three, or one in a cache.
replicationFactor: 0

image:
  # Built from tools/packaging/docker/Dockerfile.
  repository: generation
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
# The newest data format to which the cluster may switch. Set it to the format in use when you upgrade, so that `helm rollback` works.
# 0: the cluster switches as soon as every pod supports a newer one.
maxFormat: 0

# Threads that serve.
cores: 2
# The CPU that a pod requests, such as 500m. Empty: `cores`.
cpu: ""
# The memory of a pod, and the node's memory.limit. The budget for entries follows from it, unless `config` sets memory.budget.
memory: 4Gi
storage:
  # Four times `memory` sustains writes at full speed on a full node. With less, it takes snapshots more often.
  # Empty: that size for a new release, and the present one for an existing release, where it cannot change. `helm template` and
  # Argo CD cannot tell the two apart and use 10Gi, so set it for a new release there.
  size: ""
  # Empty: the default class.
  className: ""
  # Only with `asCache`: use no volumes. If a majority of the controller's pods is deleted at once, the cache must be installed again.
  ephemeral: false

# Any key of the node's configuration, by its section and name.
config: {}
# Further variables, for example a backup destination from a secret.
env: []
# Further volumes of a node, for example for backups or a listener's certificate, as in a pod's specification.
extraVolumes: []
extraVolumeMounts: []

# The Redis listener on port 6379, with TLS, and the service RELEASE-redis.
redis:
  enabled: false
  # Also listen for Redis Cluster clients, on port 7000. It needs `enabled`.
  cluster: false
  # Also answer as a Sentinel, on port 26379. It needs `enabled`.
  sentinel: false
  # Also listen on port 16379, where a node gives its true role, for clients that read from replicas. It needs `enabled`.
  role: false

serviceAccount:
  # false: use an existing one.
  create: true
  # Empty: the release's name, or `default` if none is created.
  name: ""
  # For example the cloud role that may write backups.
  annotations: {}

# How long a pod that is to stop keeps serving while `generation cluster can-stop` says no. After that it is stopped regardless.
stopWaitSeconds: 3600

# For clusters whose pods have IPv6 addresses.
ipv6: false
clusterDomain: cluster.local

zones:
  # DoNotSchedule requires an even spread, and machines that have a zone label.
  whenUnsatisfiable: ScheduleAnyway
# Whether two nodes may run on one machine.
shareMachines: false
nodeSelector: {}
tolerations: []
# Of the nodes' pods and the jobs'. They override the chart's own annotations for Prometheus.
podAnnotations: {}
priorityClassName: ""

# The jobs that form the cluster, add nodes, and check a lower `nodes`.
job:
  resources:
    requests: {cpu: 100m, memory: 64Mi}
    limits: {memory: 256Mi}

# The runtime's default profile denies io_uring, so the nodes use epoll. For io_uring, copy tools/packaging/docker/seccomp.json to
# /var/lib/kubelet/seccomp/generation.json on each machine, and set `type: Localhost`.
seccompProfile:
  # RuntimeDefault, Localhost or Unconfined. Empty: Localhost if `localhostProfile` is set, and otherwise RuntimeDefault.
  type: ""
  # Empty: generation.json.
  localhostProfile: ""
