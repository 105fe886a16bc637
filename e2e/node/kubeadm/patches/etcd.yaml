# The apiserver waits for etcd, so etcd needs a similar share of the CPU.
spec:
  containers:
  - name: etcd
    resources:
      requests: { cpu: 400m }
    readinessProbe: { periodSeconds: 10 }
