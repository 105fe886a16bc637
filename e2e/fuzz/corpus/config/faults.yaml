# Many errors, each with its position.
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: { name: "Bad Name" }
spec:
  cluster: nowhere
  rules:
  - name: a
    match: { verbs: [lst], users: [""] }
    rate: { perSecond: 0, burst: 99999999999 }
  - name: a
    inFlight: { max: -1, key: [usr] }
    mode: sometimes
---
apiVersion: sluice.io/v1alpha1
kind: UpstreamCluster
metadata: { name: a }
spec:
  hosts: [a..b, "*.*"]
  endpoints: [ { url: "ftp://x" }, { url: "https://[::1" } ]
  clients: { clientCAFile: tls/none.crt }
  health: { interval: 0s, timeout: 9 }
