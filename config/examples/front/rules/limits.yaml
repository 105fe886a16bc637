apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata:
  name: everywhere
spec:
  cluster: "*"
  rules:
  # What keeps nodes alive is never limited.
  - name: heartbeats
    match:
      groups: [system:nodes]
      verbs: [get, update, patch]
      resources: [leases.coordination.k8s.io, nodes/status]
    exempt: true
  - name: control-plane
    match:
      users:
      - system:kube-controller-manager
      - system:kube-scheduler
      # With --use-service-account-credentials, each controller has an account of its own.
      - system:serviceaccount:kube-system:*-controller
      - system:serviceaccount:kube-system:generic-garbage-collector
      - system:serviceaccount:kube-system:horizontal-pod-autoscaler
      - system:serviceaccount:kube-system:persistent-volume-binder
      - system:serviceaccount:kube-system:pod-garbage-collector
      - system:serviceaccount:kube-system:root-ca-cert-publisher
    exempt: true
---
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata:
  name: default
spec:
  cluster: prod
  rules:
  - name: noisy-lists
    match:
      groups: [-system:masters, -system:nodes]
      verbs: [list]
      resources: [pods, events, deployments.apps]
    rate: { perSecond: 10, burst: 20, key: [user] }
    inFlight: { max: 5, key: [user] }
    longRunning: { max: 500, key: [user] }
  - name: secrets-of-the-system
    match:
      resources: [secrets]
      namespaces: [kube-system]
      userAgents: ["-kube-controller-manager/*", "-kube-scheduler/*"]
    mode: observe
    rate: { perSecond: 1, key: [user, verb] }
  - name: scrapers
    match:
      nonResourcePaths: ["/metrics", "/metrics/*", "-/metrics/slis"]
    inFlight: { max: 2, key: [] }
  - name: everybody
    match:
      users: ["*", "-system:kube-*", "-system:apiserver"]
    rate: { perSecond: 200, burst: 400 }
---
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata:
  name: default
spec:
  cluster: prod
