# kube-proxy's account, and the cluster's DNS, which mode=inCluster needs.
apiVersion: v1
kind: ServiceAccount
metadata: { name: kube-proxy, namespace: kube-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: kube-proxy }
subjects:
- { kind: ServiceAccount, name: kube-proxy, namespace: kube-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:node-proxier" }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: coredns, namespace: kube-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: coredns }
subjects:
- { kind: ServiceAccount, name: coredns, namespace: kube-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: coredns, namespace: kube-system }
data:
  Corefile: |
    cluster.local in-addr.arpa {
        kubernetes
        errors
    }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: coredns, namespace: kube-system }
spec:
  selector:
    matchLabels: { app: coredns }
  template:
    metadata:
      labels: { app: coredns }
    spec:
      serviceAccountName: coredns
      dnsPolicy: Default
      containers:
      - name: coredns
        image: localhost/pause:1
        command: [/tools/coredns, -conf, /config/Corefile]
        securityContext: { runAsUser: 0 }
        volumeMounts:
        - { name: tools, mountPath: /tools }
        - { name: config, mountPath: /config }
      volumes:
      - { name: tools, hostPath: { path: /opt/tools } }
      - { name: config, configMap: { name: coredns } }
---
apiVersion: v1
kind: Service
metadata: { name: kube-dns, namespace: kube-system }
spec:
  # kubeadm gives the kubelet the tenth address of the Service range.
  clusterIP: 10.96.0.10
  selector: { app: coredns }
  ports:
  - { name: udp, port: 53, protocol: UDP }
  - { name: tcp, port: 53, protocol: TCP }
