# The name given to `generation setup --cluster`. Empty: the release's name.
cluster: ""
# Each needs a certificate in the secret RELEASE-nodes. Decommission a node before you lower this.
nodes: 3

image:
  # Built from tools/packaging/docker/Dockerfile.
  repository: generation
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Threads that serve. Each node requests as many CPUs.
cores: 2
# The memory of a pod. `generation serve --check-config` prints what a budget needs.
memory: 4Gi
storage:
  # Six times the budget.
  size: 10Gi
  # Empty: the default class.
  className: ""

# Any key of the node's configuration, by its section and name.
config:
  memory.budget: 1GiB
  # The default would need 1 GiB for each core.
  limits.connections_per_core: 2048
# Further variables, for example a backup destination from a secret.
env: []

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

# The runtime's default profile forbids io_uring. Copy tools/packaging/docker/seccomp.json to
# /var/lib/kubelet/seccomp/generation.json on each machine, or set `type: Unconfined`.
seccompProfile:
  type: Localhost
  localhostProfile: generation.json
