# Sample rules, written once by `sluice run --dev`. Edit or delete this file; changes apply within
# seconds. In observe mode a rule only counts what it would reject. Remove `mode` to enforce it.
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: { name: samples }
spec:
  cluster: "*"
  rules:
  - name: lists
    mode: observe
    continue: true
    match: { verbs: [list] }
    rate: { perSecond: 5, burst: 20, key: [user, resource] }
  - name: writes
    mode: observe
    continue: true
    match: { verbs: [create, update, patch, delete, deletecollection] }
    rate: { perSecond: 20, burst: 50, key: [user] }
  - name: concurrency
    mode: observe
    continue: true
    inFlight: { max: 50, key: [user] }
