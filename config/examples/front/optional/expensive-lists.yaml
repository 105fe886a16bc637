# Copy this file into your rules directory, under a name that sorts before your general limits.
# Start with `mode: observe` to see whom it would reject.
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata:
  name: expensive-lists
spec:
  cluster: "*"
  rules:
  - name: read-through
    match:
      groups: [system:serviceaccounts, -system:serviceaccounts:kube-system]
      resources: [pods, secrets, configmaps, events]
      listShape: { clusterWide: true, unpaged: true, readThrough: true }
    refuse: forbidden
    message: >-
      this list may read every object from etcd at once; use an informer, add resourceVersion=0,
      or page it with limit=500
  # An agent on every node has one account. Each node gets its own budget.
  - name: agents
    match:
      groups: [system:serviceaccounts, -system:serviceaccounts:kube-system]
      listShape: {}
    cost: { perSecond: 100, burst: 2000, key: [user, sourceAddress] }
    continue: true
