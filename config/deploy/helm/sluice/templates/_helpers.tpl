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
  {{- omit .Values.admin "tokenReview" | toYaml | nindent 2 }}
  {{- if .Values.admin.tokenReview }}
  tokenReview: { cluster: {{ .Values.cluster.name | quote }} }
  {{- end }}
{{- if .Values.publishService }}
kubernetesService: { cluster: {{ .Values.cluster.name | quote }} }
{{- end }}
rulesDir: ../rules
stateDir: ../state
lastGoodFile: ../state/last-good.json
audit: { path: ../state/audit.log }
shutdownDelay: 5s
{{- end }}

{{- define "sluice.config" -}}
{{- mergeOverwrite (include "sluice.generatedConfig" . | fromYaml) (deepCopy .Values.config) | toYaml }}
{{- end }}

{{- define "sluice.generatedSpec" -}}
default: true
endpoints:
{{- range .Values.cluster.endpoints | default (list "https://127.0.0.1:6443") }}
- url: {{ quote . }}
{{- end }}
tls: { caFile: ../tls/cluster-ca.crt, serverName: kubernetes }
credentials: { clientCertFile: ../tls/gateway.crt, clientKeyFile: ../tls/gateway.key }
clients: { clientCAFile: ../tls/client-ca.crt, tokenReview: {} }
{{- end }}

{{- define "sluice.cluster" -}}
apiVersion: sluice.io/v1alpha1
kind: UpstreamCluster
metadata:
  name: {{ .Values.cluster.name | quote }}
spec:
  {{- mergeOverwrite (include "sluice.generatedSpec" . | fromYaml) (deepCopy .Values.cluster.spec) | toYaml | nindent 2 }}
{{- end }}
