apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: {name: default}
spec:
  cluster: {{ .Values.cluster.name | quote }}
  mode: {{ include "sluice.ruleMode" (list . "overload") }}
