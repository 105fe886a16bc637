# For `kubeadm init`.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration:
  # The first workload runs before there is a worker.
  taints: []
patches: { directory: /etc/kubeadm/patches }
timeouts:
  # This also sets the static pods' startup probes.
  controlPlaneComponentHealthCheck: 10m
  kubernetesAPICall: 5m
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: "@VERSION@"
controlPlaneEndpoint: 10.77.0.1:6443
# RSA is slow under emulation.
encryptionAlgorithm: ECDSA-P256
# addons.yaml has the DNS.
dns: { disabled: true }
apiServer:
  # docs/cluster-lifecycle.md asks for these before an upgrade.
  extraArgs:
  - { name: shutdown-delay-duration, value: 3s }
  - { name: shutdown-watch-termination-grace-period, value: 5s }
# A certificate spares these two the RSA keys that they would generate at every start.
controllerManager:
  extraArgs:
  - { name: node-monitor-grace-period, value: "@NODE_GRACE@" }
  # It must still exit when the API is down, because its successor gives every node a new grace period.
  # Heartbeats pause for about 20 s longer than the API, so an outage that it survives must end within 30 s.
  - { name: leader-elect-lease-duration, value: 30s }
  - { name: leader-elect-renew-deadline, value: 24s }
  - { name: leader-elect-retry-period, value: 2s }
  - { name: tls-cert-file, value: /etc/kubernetes/pki/apiserver.crt }
  - { name: tls-private-key-file, value: /etc/kubernetes/pki/apiserver.key }
scheduler:
  extraArgs:
  - { name: leader-elect, value: "false" }
  - { name: tls-cert-file, value: /etc/kubernetes/pki/apiserver.crt }
  - { name: tls-private-key-file, value: /etc/kubernetes/pki/apiserver.key }
  extraVolumes:
  - { name: pki, hostPath: /etc/kubernetes/pki, mountPath: /etc/kubernetes/pki, readOnly: true }
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
runtimeRequestTimeout: 10m
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
# The periodic sync is expensive under emulation. Changes are still applied at once.
iptables: { syncPeriod: 1h }
