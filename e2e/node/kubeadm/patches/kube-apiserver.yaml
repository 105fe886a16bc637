# The apiserver exits if its start takes too long, so it gets the CPU first. Probes cost a handshake each.
spec:
  containers:
  - name: kube-apiserver
    resources:
      requests: { cpu: 600m }
    readinessProbe: { periodSeconds: 10 }
