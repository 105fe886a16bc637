{{- /* What `sluice check --print-rbac` asks for, derived from the same rules. */}}
{{- if include "sluice.inCluster" . }}
{{- $name := include "sluice.name" . }}
{{- $global := include "sluice.globalName" . }}
{{- $account := dict "name" $name "namespace" .Release.Namespace }}
{{- $objects := (include "sluice.objects" (include "sluice.rules" . | fromYaml) | fromJson).items }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
rules:
- { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
- { apiGroups: [authorization.k8s.io], resources: [subjectaccessreviews], verbs: [create] }
- { nonResourceURLs: [/readyz, /flagz, /openid/v1/jwks], verbs: [get] }
- { apiGroups: [discovery.k8s.io], resources: [endpointslices], resourceNames: [kubernetes], verbs: [get, list, watch] }
- { apiGroups: [""], resources: [endpoints], resourceNames: [kubernetes], verbs: [get] }
- { apiGroups: [apiregistration.k8s.io], resources: [apiservices], verbs: [list, watch] }
{{- $modes := include "sluice.labelModes" . | fromJsonArray }}
{{- if or (has "enforce" $modes) (has "observe" $modes) }}
- { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [patch] }
{{- end }}
{{- $overload := dict }}
{{- range $objects }}
{{- if eq (toString .kind) "CachePolicy" }}
- { apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [list] }
{{- range dig "spec" "resources" list . }}
{{- $parts := splitn "." 2 . }}
- { apiGroups: [{{ $parts._1 | default "" | quote }}], resources: [{{ quote $parts._0 }}], verbs: [list, watch] }
{{- end }}
{{- if dig "spec" "automatic" false . }}
- { apiGroups: ["*"], resources: ["*"], verbs: [list, watch] }
{{- end }}
{{- if dig "spec" "authorization" "local" false . }}
- { apiGroups: [rbac.authorization.k8s.io], resources: [roles, rolebindings, clusterroles, clusterrolebindings], verbs: [list, watch] }
{{- end }}
{{- else if eq (toString .kind) "OverloadPolicy" }}
{{- $overload = .spec | default dict }}
{{- else if eq (toString .kind) "Guards" }}
- { apiGroups: ["*"], resources: ["*"], verbs: [get, list, watch] }
{{- else if eq (toString .kind) "RecycleBin" }}
- { apiGroups: ["*"], resources: ["*"], verbs: [get, list] }
{{- if eq (dig "spec" "retainVolumes" false . | toString) "true" }}
- { apiGroups: [""], resources: [persistentvolumes], verbs: [patch] }
{{- end }}
{{- end }}
{{- end }}
{{- /* Helm reads an unquoted `off` as false. */}}
{{- $off := list "off" "false" }}
{{- $isOn := not (has (toString $overload.mode) $off) }}
{{- $memory := $overload.apiserverMemory | default dict }}
{{- $etcd := $overload.etcd | default dict }}
{{- $readsMemory := not (has (toString $memory.mode) $off) }}
{{- $findsLimit := and $readsMemory (not $memory.limit) }}
{{- $findsQuota := not (or $etcd.quota (has (toString $etcd.mode) $off)) }}
{{- if and $isOn (or $findsLimit $findsQuota) }}
- { apiGroups: [""], resources: [nodes, pods], verbs: [list] }
{{- end }}
{{- if or (hasKey $overload "etcd") (and $isOn (or $readsMemory $findsQuota)) }}
- { nonResourceURLs: [/metrics], verbs: [get] }
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $global }} }
subjects:
- {{ merge (dict "kind" "ServiceAccount") $account | toJson }}
{{- /* Clients wait for the gateway's reviews, so these queue behind neither clients nor its large lists. */}}
{{- range list (list "feeds" "workload-high" 450 (list "list" "watch")) (list "reviews" "system" 451 (list "*")) }}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata:
  name: {{ $global }}-{{ index . 0 }}
  labels: {{- include "sluice.labels" $ | nindent 4 }}
spec:
  priorityLevelConfiguration: { name: {{ index . 1 }} }
  matchingPrecedence: {{ index . 2 }}
  distinguisherMethod: { type: ByUser }
  rules:
  - subjects: [{ kind: ServiceAccount, serviceAccount: {{ toJson $account }} }]
    resourceRules:
    - { verbs: {{ index . 3 | toJson }}, apiGroups: ["*"], resources: ["*"], namespaces: ["*"], clusterScope: true }
    nonResourceRules:
    - { verbs: {{ index . 3 | toJson }}, nonResourceURLs: ["*"] }
{{- end }}
{{- end }}
