# For `kubeadm upgrade apply`.
apiVersion: kubeadm.k8s.io/v1beta4
kind: UpgradeConfiguration
apply:
  # There is only one build of etcd.
  etcdUpgrade: false
  # The cluster's CoreDNS is not kubeadm's, and an emulated pod can miss the 15 s that the Job has.
  ignorePreflightErrors: [CoreDNSUnsupportedPlugins, CoreDNSMigration, CreateJob]
  patches: { directory: /etc/kubeadm/patches }
timeouts:
  controlPlaneComponentHealthCheck: 10m
  kubernetesAPICall: 5m
  upgradeManifests: 15m
