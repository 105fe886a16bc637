{{- /* The objects of `sluice init`'s pods.yaml. The gateways look for the webhooks under this name. */}}
{{- if .Values.publishService }}
{{- $ca := .Values.publishServiceCA | default (dig "data" "ca.crt" "" (lookup "v1" "ConfigMap" "kube-system" "kube-root-ca.crt")) }}
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: sluice-pods
  labels: {{- include "sluice.labels" . | nindent 4 }}
webhooks:
{{- range $index, $address := kindIs "slice" .Values.publishService | ternary .Values.publishService list }}
- name: replica-{{ $index }}.sluice.io
  clientConfig:
    url: {{ printf (contains ":" $address | ternary "https://[%s]:%d%s" "https://%s:%d%s") $address (int $.Values.ports.gateway) "/sluice/v1/kubernetes-service" | quote }}
    caBundle: {{ b64enc $ca | quote }}
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Ignore
  timeoutSeconds: 1
  rules:
  - { apiGroups: [discovery.k8s.io], apiVersions: [v1], resources: [endpointslices], operations: [CREATE, UPDATE] }
  namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: default } }
  objectSelector: { matchLabels: { kubernetes.io/service-name: kubernetes } }
  matchConditions: [{ name: the-slice, expression: "object.metadata.name == 'kubernetes'" }]
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sluice-pods
  labels: {{- include "sluice.labels" . | nindent 4 }}
rules:
- { apiGroups: [admissionregistration.k8s.io], resources: [mutatingwebhookconfigurations], resourceNames: [sluice-pods], verbs: [get] }
- { apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list] }
- { apiGroups: [""], resources: [nodes], verbs: [list] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sluice-pods
  namespace: default
  labels: {{- include "sluice.labels" . | nindent 4 }}
rules:
- { apiGroups: [""], resources: [services], resourceNames: [kubernetes], verbs: [get] }
- { apiGroups: [""], resources: [endpoints], resourceNames: [kubernetes], verbs: [get] }
- { apiGroups: [discovery.k8s.io], resources: [endpointslices], resourceNames: [kubernetes], verbs: [get, update] }
{{- range $kind := list "ClusterRole" "Role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: sluice-pods
  {{- if eq $kind "Role" }}
  namespace: default
  {{- end }}
  labels: {{- include "sluice.labels" $ | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: sluice-pods }
subjects:
{{- range ($.Values.sharedGuardState).users }}
- { apiGroup: rbac.authorization.k8s.io, kind: User, name: {{ quote . }} }
{{- end }}
{{- end }}
{{- end }}
