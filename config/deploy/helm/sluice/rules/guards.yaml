{{- $mode := include "sluice.ruleMode" (list . "guards") -}}
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: {name: default}
spec:
  cluster: {{ .Values.cluster.name | quote }}
  guards:
  # These protect only objects with the label sluice.io/critical=true.
  - {name: roots, mode: {{ $mode }}, cascadingDelete: {}}
  - {name: replicas, mode: {{ $mode }}, explicitReplicas: {allowIncrease: true, exemptAutoscalers: true}}
  - {name: workloads, mode: {{ $mode }}, scaleBeforeDelete: {}}
  - {name: pods, mode: {{ $mode }}, explicitPodDeletion: {}}
  # Only warns, because autoscalers delete nodes.
  - name: nodes
    mode: observe
    deletionLimit: {resources: [nodes], max: 5, per: 10m, keepPercent: 80}
