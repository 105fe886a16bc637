# The default guards, for RULES=e2e/conformance/guards.yaml. With nothing labelled, no test may fail.
# The gateway's user needs get, list and watch on all resources.
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: { name: default }
spec:
  cluster: "*"
  guards:
  - { name: roots, cascadingDelete: {} }
  - { name: replicas, explicitReplicas: { allowIncrease: true, exemptAutoscalers: true } }
  - { name: workloads, scaleBeforeDelete: {} }
  - { name: pods, explicitPodDeletion: {} }
  - { name: nodes, deletionLimit: { resources: [nodes], max: 5, per: 10m, keepPercent: 80 } }
