{{/* Short enough for the suffixes that the objects add. */}}
{{- define "sluice.name" -}}
{{- contains "sluice" .Release.Name | ternary .Release.Name (printf "%s-sluice" .Release.Name) | trunc 56 | trimSuffix "-" -}}
{{- end }}

{{- define "sluice.selector" -}}
app.kubernetes.io/name: sluice
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "sluice.labels" -}}
{{ include "sluice.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Empty for false. */}}
{{- define "sluice.inCluster" -}}
{{- if eq (.Values.mode | default "") "inCluster" }}true{{ end }}
{{- end }}

{{/* For objects that have no namespace. */}}
{{- define "sluice.globalName" -}}
{{ include "sluice.name" . }}.{{ .Release.Namespace }}
{{- end }}

{{/* Paths are relative to /etc/sluice/config. */}}
{{- define "sluice.generatedConfig" -}}
apiVersion: sluice.io/v1alpha1
kind: GatewayConfig
listen:
  address: ":{{ .Values.ports.gateway }}"
  tls: { certFile: ../tls/server.crt, keyFile: ../tls/server.key }
admin:
  address: ":{{ .Values.ports.admin }}"
  tls: { certFile: ../tls/admin-server.crt, keyFile: ../tls/admin-server.key, clientCAFile: ../tls/admin-ca.crt }
  {{- $admin := omit .Values.admin "tokenReview" }}
  {{- if and (include "sluice.inCluster" .) (not (dig "inCluster" "gatewayCA" "" .Values.AsMap)) }}
  {{- $_ := set $admin "allowedUsers" (append $admin.allowedUsers "sluice-operator") }}
  {{- end }}
  {{- toYaml $admin | nindent 2 }}
  {{- if .Values.admin.tokenReview }}
  tokenReview: { cluster: {{ .Values.cluster.name | quote }} }
  {{- end }}
{{- if (.Values.sharedGuardState).enabled }}
# On the control plane, the Lease is the one that gateways outside the chart use too.
sharedGuardState: { namespace: {{ empty (include "sluice.inCluster" .) | ternary "kube-system" .Release.Namespace | quote }} }
{{- else }}
sharedGuardState: false
{{- end }}
rulesDir: ../rules
stateDir: ../state
lastGoodFile: ../state/last-good.json
audit: { path: ../state/audit.log{{ if .Values.auditPolicy }}, policyFile: ../rules/audit.policy{{ end }} }
{{- $layout := include "sluice.layout" . | fromJson }}
{{- /* Without another replica or an overlapping pod, nobody could take the clients. */}}
{{- $isAlone := and (eq (int $layout.replicas) 1) (or $layout.hostNetwork .Values.stateClaim) }}
shutdownDelay: {{ empty $isAlone | ternary "5s" "0s" }}
{{- if $isAlone }}
singleGateway: true
{{- end }}
{{- end }}

{{- define "sluice.config" -}}
{{- mergeOverwrite (include "sluice.generatedConfig" . | fromYaml) (deepCopy .Values.config) | toYaml }}
{{- end }}

{{- define "sluice.generatedSpec" -}}
default: true
{{- if include "sluice.inCluster" . }}
endpoints:
{{- range .Values.cluster.endpoints | default (list "https://kubernetes.default.svc:443") }}
- url: {{ quote . }}
{{- end }}
{{- if .Values.cluster.endpoints }}
tls: { caFile: ../account/ca.crt }
{{- else }}
discovery: { kubernetes: {} }
tls: { caFile: ../account/ca.crt, serverName: kubernetes.default.svc }
{{- end }}
credentials: { tokenFile: ../account/token }
identity: { mode: passThrough }
# A request without a token is forwarded without one, so the apiserver decides.
clients:
  anonymous: true
  servingCAFile: ../tls/ca.crt
{{- else }}
endpoints:
{{- range .Values.cluster.endpoints | default (list "https://127.0.0.1:6443") }}
- url: {{ quote . }}
{{- end }}
tls: { caFile: ../tls/cluster-ca.crt, serverName: kubernetes }
credentials: { clientCertFile: ../tls/gateway.crt, clientKeyFile: ../tls/gateway.key }
clients:
  clientCAFile: ../tls/client-ca.crt
  {{- if dig "clients" "clientCAFile" true (.Values.cluster.spec | default dict) }}
  clientCAProbes: [{ certFile: ../tls/client-ca-probe.crt, keyFile: ../tls/client-ca-probe.key }]
  {{- end }}
{{- end }}
  tokenReview: {}
{{- /* An upgrade keeps what the release was installed with. */}}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (print (include "sluice.name" .) "-rules") }}
{{- if or .Release.IsInstall (contains "reauthenticate: false" (dig "data" "cluster.yaml" "" $installed)) }}
  reauthenticate: false
{{- end }}
{{- end }}

{{- define "sluice.cluster" -}}
apiVersion: sluice.io/v1alpha1
kind: UpstreamCluster
metadata:
  name: {{ .Values.cluster.name | quote }}
spec:
  {{- mergeOverwrite (include "sluice.generatedSpec" . | fromYaml) (deepCopy .Values.cluster.spec) | toYaml | nindent 2 }}
{{- end }}

{{/* The objects in a map of rule files, as {"items": [...]}. */}}
{{- define "sluice.objects" -}}
{{- $objects := list }}
{{- range $text := . }}
{{- range regexSplit "(?m)^---" $text -1 }}
{{- $object := fromYaml . }}
{{- $objects = concat $objects (get $object "items" | default (list $object)) }}
{{- end }}
{{- end }}
{{- toJson (dict "items" $objects) }}
{{- end }}

{{/* The modes of the cascadingDelete guards for the label sluice.io/critical=true, as a JSON array. */}}
{{- define "sluice.labelModes" -}}
{{- $modes := list }}
{{- $objects := (include "sluice.objects" (include "sluice.rules" . | fromYaml) | fromJson).items }}
{{- /* The rules of `init` can name their only cluster differently from cluster.name. */}}
{{- $clusters := list }}
{{- range $objects }}
{{- if eq (toString .kind) "UpstreamCluster" }}
{{- $clusters = append $clusters (.metadata).name }}
{{- end }}
{{- end }}
{{- $cluster := eq (len $clusters) 1 | ternary (first $clusters) .Values.cluster.name }}
{{- range $objects }}
{{- if and (eq (toString .kind) "Guards") (has (.spec).cluster (list "*" $cluster)) }}
{{- range .spec.guards }}
{{- $otherLabels := without ((.match).labels | default list) "sluice.io/critical=true" }}
{{- if and (hasKey . "cascadingDelete") (not $otherLabels) (not (.match).allObjects) }}
{{- $modes = append $modes (dig "mode" "enforce" .) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- toJson $modes }}
{{- end }}

{{/* The mode of one of the chart's own rule files. Takes the root context and the file's name. */}}
{{- define "sluice.ruleMode" -}}
{{- $observe := (first .).Values.observe | default false }}
{{- if kindIs "slice" $observe }}
{{- $observe = has (last .) $observe }}
{{- end }}
{{- ternary "observe" "enforce" $observe }}
{{- end }}

{{/* Whether mode inCluster has what its own bin needs: a key and lasting state. Empty for false. */}}
{{- define "sluice.canHaveBin" -}}
{{- $state := (include "sluice.layout" . | fromJson).state }}
{{- $isLasting := or .Values.stateClaim (not (or (hasKey $state "emptyDir") $state.ephemeral)) }}
{{- if $isLasting }}
{{- /* The chart makes the key together with the certificates. */}}
{{- if not (.Values.inCluster).gatewayCA }}true
{{- else if lookup "v1" "Secret" .Release.Namespace .Values.tlsSecret | dig "data" "bin.key" "" }}true
{{- end }}
{{- end }}
{{- end }}

{{/* Turns off the default policy of each cluster that has no OverloadPolicy. Takes a map of rule files. */}}
{{- define "sluice.overloadOff" -}}
{{- $objects := (include "sluice.objects" . | fromJson).items }}
{{- $clusters := list }}
{{- range $objects }}
{{- if eq (toString .kind) "UpstreamCluster" }}
{{- $clusters = append $clusters (.metadata).name }}
{{- end }}
{{- end }}
{{- range $objects }}
{{- if eq (toString .kind) "OverloadPolicy" }}
{{- $clusters = without $clusters (.spec).cluster }}
{{- end }}
{{- end }}
{{- range $clusters -}}
---
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: {name: {{ quote . }}}
spec:
  cluster: {{ quote . }}
  mode: "off"
{{ end }}
{{- end }}

{{/* The rules directory, by file name. */}}
{{- define "sluice.rules" -}}
{{- $files := dict "cluster.yaml" (include "sluice.cluster" .) }}
{{- if include "sluice.inCluster" . }}
{{- /* A cluster can have only one of these. */}}
{{- $single := dict "CachePolicy" "cache" "OverloadPolicy" "overload" "RecycleBin" "bin" }}
{{- $defaults := dig "inCluster" "defaultRules" list .Values.AsMap }}
{{- range (include "sluice.objects" .Values.rules | fromJson).items }}
{{- $defaults = without $defaults (get $single (toString .kind)) }}
{{- end }}
{{- if not (include "sluice.canHaveBin" .) }}
{{- $defaults = without $defaults "bin" }}
{{- end }}
{{- range $defaults }}
{{- $_ := set $files (printf "%s.yaml" .) (tpl ($.Files.Get (printf "rules/%s.yaml" .)) $) }}
{{- end }}
{{- end }}
{{- range $name, $text := .Values.rules }}
{{- $_ := set $files (printf "%s.yaml" $name) $text }}
{{- end }}
{{- if and (include "sluice.inCluster" .) (not (has "overload" (dig "inCluster" "defaultRules" list .Values.AsMap))) }}
{{- with include "sluice.overloadOff" $files }}
{{- $_ := set $files "overload-off.yaml" . }}
{{- end }}
{{- end }}
{{- with .Values.auditPolicy }}
{{- $_ := set $files "audit.policy" . }}
{{- end }}
{{- toYaml $files }}
{{- end }}
