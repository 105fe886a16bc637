# controlPlane: on the control-plane nodes of your own cluster, with the files of `sluice init`.
# inCluster: an ordinary Deployment with its own CA and service account, for pods that are labelled
# sluice.io/gateway=on. It works on managed clusters.
mode: controlPlane

image:
  # No image is published. Load or push the one that `make dist` writes, and name it here.
  repository: sluice
  # Defaults to the chart's appVersion.
  tag: ""
  # As sha256:HEX. It takes the place of the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# If unset, a DaemonSet runs one pod on each control-plane node. Off those nodes or off the host
# network, the default is a Deployment of two. A number selects a Deployment anywhere.
# replicas: 2

# An existing Secret with these files, as `sluice init` writes them: server.crt, server.key,
# gateway.crt, gateway.key, cluster-ca.crt, client-ca.crt, admin-server.crt, admin-server.key,
# admin-ca.crt, bin.key, client-ca-probe.crt and client-ca-probe.key. The last two are needed unless
# each CA in client-ca.crt has issued gateway.crt or is in cluster.spec.clients.gatewayOnlyCAFile.
# Rules refer to them as ../tls/NAME. In mode inCluster, the chart creates it.
tlsSecret: sluice-tls

# Existing Secrets with tls.crt, tls.key and ca.crt, as cert-manager writes them. Each takes the
# place of some files of tlsSecret. In mode inCluster, they need inCluster.gatewayCA.
certificateSecrets:
  # server.crt and server.key, and in mode inCluster ca.crt.
  server: ""
  # admin-server.crt, admin-server.key and admin-ca.crt. That CA also verifies the operators, so
  # give it an issuer of its own.
  admin: ""
  # gateway.crt and gateway.key. Only for mode controlPlane.
  gateway: ""

cluster:
  # The UpstreamCluster's name.
  name: kubernetes
  # The apiservers' own URLs, never the kubernetes Service. If this is empty, each replica uses
  # only the apiserver of its own node, https://127.0.0.1:6443; in mode inCluster, those that the
  # kubernetes Service lists.
  endpoints: []
  # Merged over the generated spec.
  spec: {}

# Rule files by name, without .yaml. An upgrade checks them first, and they apply without a restart.
# One named `cluster` replaces the generated UpstreamCluster.
#   --set-file rules.cache=site/rules/cache.yaml
rules: {}

# As `sluice init --observe`, for the chart's own rules in mode inCluster: they only count what they
# would do. To turn them on one at a time, list those that still observe, as in [cache, guards].
# The bin cannot observe, and is off instead. Files in `rules` keep the mode that they have.
observe: false

# Makes the apiservers deny the deletion of namespaces, CRDs, claims and volumes with the label
# sluice.io/critical=true, also for clients that bypass the gateway. If unset, it is on where a
# cascadingDelete guard calls for it and the cluster serves such policies, as Kubernetes 1.30 does.
# While that guard observes, it only warns, but one that already denies stays. The policy of
# site/admission.yaml has another name, so a cluster can have both.
# When you set it to false or uninstall the chart, Kubernetes deletes the labelled objects that still
# name a deleted owner, or are in a deleted namespace. `sluice check --live` names them.
admissionPolicy: null

# Only for mode inCluster.
inCluster:
  # Which files of the chart's rules directory to use. Your own file of the same name replaces one,
  # and so does your own CachePolicy, OverloadPolicy or RecycleBin. Guards and the bin can read every
  # object, Secrets too. The bin is left out unless stateClaim or stateVolume outlives the pod, and
  # with gatewayCA unless Helm finds bin.key in tlsSecret. Leaving out overload turns that policy off.
  defaultRules: [cache, overload, guards, bin]
  # The admission policy that sends labelled pods to the gateway. Needs Kubernetes 1.36.
  admission: true
  # Your own CA certificates, as PEM. The chart then creates no certificates, and tlsSecret or
  # certificateSecrets must provide ca.crt, server.crt, server.key, admin-ca.crt, admin-server.crt and
  # admin-server.key; the recycle bin also needs bin.key in tlsSecret. Required if the chart is
  # rendered without access to the cluster, as by `helm template` and Argo CD.
  gatewayCA: ""
  # The cluster's CA certificates, which pods go on trusting. The default is the ConfigMap
  # kube-root-ca.crt, read by Helm or, failing that, by the admission policy.
  clusterCA: ""

admin:
  # Operators, by the organizations and the common name of their certificate. Never tokens.
  allowedGroups: [sluice-admins]
  allowedUsers: []
  readOnlyGroups: []
  # For example system:serviceaccount:monitoring:prometheus.
  readOnlyUsers: []
  # Accept the cluster's bearer tokens for the two read-only lists.
  tokenReview: true

# The replicas share the counts, latches and overrides of guards in a Lease.
sharedGuardState:
  enabled: true
  # Who may write it in mode controlPlane: the gateway's user. These are the two of `sluice init`.
  users: [sluice-gateway, "system:sluice"]

# The IP addresses of the replicas' nodes. With them, the replicas become the endpoints of the
# kubernetes Service, and the apiservers take it back while none responds. It needs hostNetwork, and a
# server.crt for these addresses. The users of sharedGuardState get the rights for it.
publishService: []
# The CAs with which the apiservers verify those replicas, as PEM. The default is the ConfigMap
# kube-root-ca.crt, as Helm finds it at each upgrade.
publishServiceCA: ""
# Replicas on the host network need a node each. Mode inCluster always uses the pod network.
hostNetwork: true

# Merged over the generated GatewayConfig. Changes restart the pods.
config: {}
# The text of an audit policy, as from --set-file auditPolicy=site/rules/audit.policy. Changes
# restart the pods.
auditPolicy: ""

ports:
  gateway: 8443
  admin: 9443

service:
  type: ClusterIP
  port: 443
  # A fixed address. In mode inCluster, pods then use it instead of the Service's DNS name.
  clusterIP: ""
  annotations: {}

# Needs the Prometheus Operator. It scrapes with Prometheus' own token, so list that service
# account in admin.readOnlyUsers.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}
  # A name in admin-server.crt.
  serverName: localhost

# A volume source for the audit log, breakers, profiles and the recycle bin. Replicas must not share
# it. On the host network, the default is the hostPath /var/lib/sluice-chart/NAME.NAMESPACE.
# Otherwise it is an emptyDir, which is lost when the pod is replaced.
stateVolume: {}
# In place of stateVolume: the spec of a PersistentVolumeClaim. It selects a StatefulSet, with a
# claim for each replica.
#   stateClaim: { resources: { requests: { storage: 10Gi } } }
stateClaim: {}

# Sluice sheds load before it reaches the memory limit. This one has room for a watch cache of 1Gi
# and 500 nodes. `sluice init` and the chart's notes say what yours needs.
resources:
  requests: { cpu: 250m, memory: 512Mi }
  limits: { memory: 2560Mi }

# Longer than shutdownDelay plus drainTimeout.
terminationGracePeriodSeconds: 90
# The default is system-cluster-critical, and none in mode inCluster.
# priorityClassName: ""
podAnnotations: {}
podLabels: {}
# The chart adds kubernetes.io/os: linux. For an image of one architecture, add kubernetes.io/arch.
# The entry below matches the label with any value, and is ignored in mode inCluster.
nodeSelector:
  node-role.kubernetes.io/control-plane: ""
# By default the DaemonSet tolerates every taint, as kube-proxy does. A Deployment tolerates that of
# control-plane nodes, and none in mode inCluster. publishService adds those of a node without a network.
# tolerations: []
# Applies in addition to the chart's own, which keeps the pods on control-plane nodes and gives each
# hostPath to one replica.
affinity: {}
# Replaces the default, which spreads replicas over nodes if possible. An entry without a
# labelSelector selects the gateway's pods.
topologySpreadConstraints: []

# For further files that the configuration or the rules name. The check before an upgrade mounts them
# too, but gets an emptyDir in place of a claim that is not readOnly.
extraVolumes: []
extraVolumeMounts: []
