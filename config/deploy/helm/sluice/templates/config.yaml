{{- if .Values.defaultsVersion }}
{{- fail "defaultsVersion no longer exists, and every release gets the same defaults; remove it from your values, or upgrade with --reset-then-reuse-values --set defaultsVersion=null" }}
{{- end }}
{{- if eq (toString ((.Values.resources).limits).memory) "default" }}
{{- fail "resources.limits.memory must be a size, such as 2560Mi; upgrade with --reset-then-reuse-values --set resources.limits.memory=2560Mi" }}
{{- end }}
{{- $inCluster := include "sluice.inCluster" . }}
{{- if and $inCluster (not .Values.inCluster) }}
{{- fail "mode=inCluster needs the chart's inCluster values; use --reset-then-reuse-values instead of --reuse-values" }}
{{- end }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (print (include "sluice.name" .) "-config") }}
{{- if or (eq (toString .Values.publishService) "true") (dig "data" "sluice.yaml" "" $installed | fromYaml).kubernetesService }}
{{- fail "publishService is now a list of the replicas' addresses. If this release has moved the kubernetes Service, first move it back with the chart and image of 0.2.0: remove --endpoint-reconciler-type=none from the apiservers, then upgrade with --set publishService=false" }}
{{- end }}
{{- if and $inCluster .Values.publishService }}
{{- fail "publishService needs mode=controlPlane; in mode inCluster, label namespaces with sluice.io/gateway=on" }}
{{- end }}
{{- if and .Values.observe (not $inCluster) }}
{{- fail "observe needs mode=inCluster; otherwise the chart has no rules of its own, so pass those of `sluice init --observe`" }}
{{- end }}
{{- if and .Values.publishService (not .Values.hostNetwork) }}
{{- fail "publishService needs hostNetwork=true, because the pod network itself uses the kubernetes Service" }}
{{- end }}
{{- if and .Values.publishService (not .Values.publishServiceCA) (not (lookup "v1" "ConfigMap" "kube-system" "kube-root-ca.crt")) }}
{{- fail "publishService: Helm cannot read the cluster's CA; add --set-file publishServiceCA=site/tls/cluster-ca.crt" }}
{{- end }}
{{- if not (or $inCluster .Values.hostNetwork .Values.cluster.endpoints (hasKey .Values.rules "cluster")) }}
{{- fail "without hostNetwork, set cluster.endpoints to the apiservers' URLs, or pass an UpstreamCluster with --set-file rules.cluster=FILE" }}
{{- end }}
{{- if and (or .Values.cluster.endpoints .Values.cluster.spec) (hasKey .Values.rules "cluster") }}
{{- fail "rules.cluster replaces cluster.endpoints and cluster.spec; keep one or the other" }}
{{- end }}
{{- $secrets := .Values.certificateSecrets | default dict }}
{{- if and $inCluster $secrets.gateway }}
{{- fail "certificateSecrets.gateway needs mode=controlPlane; in mode inCluster, the gateway uses its service account" }}
{{- end }}
{{- if and $inCluster (or $secrets.server $secrets.admin) (not .Values.inCluster.gatewayCA) }}
{{- fail "in mode inCluster, certificateSecrets needs inCluster.gatewayCA: the CA of the server's certificate, which pods must trust" }}
{{- end }}
{{- /* Every cluster has this namespace. Without a cluster, the chart cannot find the keys that it made before. */}}
{{- if and $inCluster (not .Values.inCluster.gatewayCA) (not (lookup "v1" "Namespace" "" "kube-system")) }}
{{- fail "mode=inCluster: Helm sees no cluster, so each rendering would make a new CA and a new bin.key; create a Secret with the certificates and bin.key, name it in tlsSecret, and set inCluster.gatewayCA to its ca.crt (see \"Render without a cluster\" in docs/managed-clusters.md); or use helm install, or --dry-run=server" }}
{{- end }}
{{- range keys (include "sluice.selector" . | fromYaml) }}
{{- if hasKey ($.Values.podLabels | default dict) . }}
{{- fail (printf "podLabels must not set %s, by which the chart selects its pods" .) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "sluice.name" . }}-config
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
data:
  sluice.yaml: |
    {{- include "sluice.config" . | nindent 4 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "sluice.name" . }}-rules
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
data: {{- include "sluice.rules" . | nindent 2 }}
