apiVersion: sluice.io/v1alpha1
kind: CachePolicy
metadata: {name: default}
spec:
  cluster: {{ .Values.cluster.name | quote }}
  mode: {{ include "sluice.ruleMode" (list . "cache") }}
  resources: [pods, configmaps, nodes, endpointslices.discovery.k8s.io]
  memoryLimit: 1Gi    # a resource that does not fit is forwarded
