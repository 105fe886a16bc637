image:
  # No image is published. Build config/deploy/Containerfile and name yours here.
  repository: sluice
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

replicas: 2

# An existing Secret with these files, as `sluice init` writes them: server.crt, server.key,
# gateway.crt, gateway.key, cluster-ca.crt, client-ca.crt, admin-server.crt, admin-server.key
# and admin-ca.crt. Rules refer to them as ../tls/NAME.
tlsSecret: sluice-tls

cluster:
  # The UpstreamCluster's name.
  name: kubernetes
  # The apiservers' own URLs, never the kubernetes Service. If this is empty, each replica uses
  # only the apiserver of its own node, https://127.0.0.1:6443.
  endpoints: []
  # Merged over the generated spec.
  spec: {}

# Rule files by name, without .yaml. Changes apply without a restart. One named `cluster` replaces
# the generated UpstreamCluster.
#   --set-file rules.cache=site/rules/cache.yaml
rules: {}

admin:
  allowedGroups: [sluice-admins]
  allowedUsers: []
  readOnlyGroups: []
  # For example system:serviceaccount:monitoring:prometheus.
  readOnlyUsers: []
  # Accept the cluster's bearer tokens besides certificates.
  tokenReview: true

# Makes the replicas the endpoints of the kubernetes Service. Needs hostNetwork.
publishService: false
# Replicas on the host network need a node each.
hostNetwork: true

# Merged over the generated GatewayConfig. Changes restart the pods.
config: {}

ports:
  gateway: 8443
  admin: 9443

service:
  type: ClusterIP
  port: 443
  annotations: {}

# Needs the Prometheus Operator. It scrapes with Prometheus' own token, so list that service
# account in admin.readOnlyUsers.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}
  # A name in admin-server.crt.
  serverName: localhost

# A volume source for the audit log, latches, breakers and profiles. The default is an emptyDir,
# which is lost when the pod is replaced.
stateVolume: {}

# Sluice sheds load before it reaches the memory limit. The watch cache takes up to 1Gi by default.
resources:
  requests: { cpu: 250m, memory: 512Mi }
  limits: { memory: 2Gi }

# Longer than shutdownDelay plus drainTimeout.
terminationGracePeriodSeconds: 60
priorityClassName: system-cluster-critical
podAnnotations: {}
nodeSelector:
  node-role.kubernetes.io/control-plane: ""
tolerations:
- { key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule }
