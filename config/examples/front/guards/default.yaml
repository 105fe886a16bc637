# The standard guards. Copy this file into rules/ to enable them; see docs/guards.md.
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: { name: default }
spec:
  cluster: prod
  guards:
  - { name: roots, cascadingDelete: {} }
  - { name: replicas, explicitReplicas: { allowIncrease: true, exemptAutoscalers: true } }
  - { name: workloads, scaleBeforeDelete: {} }
  - { name: pods, explicitPodDeletion: {} }
  # Only warns, because autoscalers delete nodes. Remove `mode` once the numbers fit your cluster.
  - name: nodes
    mode: observe
    deletionLimit: { resources: [nodes], max: 5, per: 10m, keepPercent: 80, countCascades: true }
