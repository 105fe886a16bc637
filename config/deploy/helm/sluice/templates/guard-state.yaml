{{- /* Also in mode controlPlane, where an older rbac.yaml lacks this right. */}}
{{- $config := include "sluice.config" . | fromYaml }}
{{- if kindIs "map" $config.sharedGuardState }}
{{- $name := print (include "sluice.globalName" .) "-guard-state" }}
{{- $namespace := $config.sharedGuardState.namespace | default "kube-system" }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ quote $namespace }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [{{ $config.sharedGuardState.name | default "sluice-guards" | quote }}]
  verbs: [get, create, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ quote $namespace }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
{{- if include "sluice.inCluster" . }}
- { kind: ServiceAccount, name: {{ include "sluice.name" . }}, namespace: {{ .Release.Namespace | quote }} }
{{- else }}
{{- range (.Values.sharedGuardState).users }}
- { apiGroup: rbac.authorization.k8s.io, kind: User, name: {{ quote . }} }
{{- end }}
{{- end }}
{{- end }}
