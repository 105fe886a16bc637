# The policies that `sluice init` gives a cluster, written once by `sluice run --dev --apiservers`.
# Edit this file, or add others beside it; changes apply within seconds. To get this file back,
# delete its directory and restart.

# Serves lists and watches from memory.
apiVersion: sluice.io/v1alpha1
kind: CachePolicy
metadata: {name: dev-defaults}
spec:
  cluster: local
  automatic: true    # any built-in resource, while that saves the apiservers more than it costs
  resources: [pods, nodes, namespaces, configmaps, secrets, services]
  memoryLimit: 256Mi
---
# When the apiservers are overloaded, holds back the heaviest clients and lets heartbeats through.
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: {name: dev-defaults}
spec:
  cluster: local
---
# Saves objects before they are deleted. See `sluice bin list` and `sluice bin restore`.
apiVersion: sluice.io/v1alpha1
kind: RecycleBin
metadata: {name: dev-defaults}
spec:
  cluster: local
  secretsKeyFile: ../pki/bin.key
---
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: {name: dev-defaults}
spec:
  cluster: local
  guards:
  # These protect only objects with the label sluice.io/critical=true.
  - {name: roots, cascadingDelete: {}}
  - {name: replicas, explicitReplicas: {allowIncrease: true, exemptAutoscalers: true}}
  - {name: workloads, scaleBeforeDelete: {}}
  - {name: pods, explicitPodDeletion: {}}
  - name: nodes
    mode: observe
    deletionLimit: {resources: [nodes], max: 5, per: 10m, keepPercent: 80}
