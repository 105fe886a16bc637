# For the phases of `kubeadm init` that write certificates, kubeconfigs and what a join reads.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint:
  advertiseAddress: 10.77.0.1
nodeRegistration:
  name: control-plane
  # No such socket exists. It keeps kubeadm from looking for a runtime on this machine.
  criSocket: unix://@RUN@/no-runtime.sock
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: "@VERSION@"
certificatesDir: "@RUN@/pki"
# RSA is slow under emulation.
encryptionAlgorithm: ECDSA-P256
networking:
  serviceSubnet: 10.96.0.0/16
apiServer:
  # `sluice init` takes the gateway's names from this certificate.
  certSANs: [127.0.0.1, 10.77.0.2]
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication:
  x509:
    # The default is below certificatesDir, which the guest does not have.
    clientCAFile: /etc/kubernetes/pki/ca.crt
runtimeRequestTimeout: 10m
