{{- /* One file renders the certificates and the policy, because both need the same generated CA. */}}
{{- if and (include "sluice.inCluster" .) .Values.inCluster }}
{{- $name := include "sluice.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $gatewayCA := .Values.inCluster.gatewayCA }}
{{- if not $gatewayCA }}

{{- /* A running pod cannot learn another CA, and nothing renews a certificate between upgrades. */}}
{{- $days := 3650 }}
{{- $saved := (lookup "v1" "Secret" $namespace (print $name "-ca")).data | default dict }}
{{- $authorities := dict }}
{{- range list "ca" "admin-ca" }}
{{- if $saved }}
{{- $_ := set $authorities . (buildCustomCert (get $saved (print . ".crt")) (get $saved (print . ".key"))) }}
{{- else }}
{{- $_ := set $authorities . (genCA (print "sluice-" .) $days) }}
{{- end }}
{{- end }}
{{- $ca := get $authorities "ca" }}
{{- $adminCA := get $authorities "admin-ca" }}
{{- $gatewayCA = $ca.Cert }}
{{- $binKey := get $saved "bin.key" | default (randBytes 32 | b64enc) }}
{{- $addresses := compact (list "127.0.0.1" .Values.service.clusterIP) }}
{{- $server := genSignedCert "sluice" $addresses (list (printf "%s.%s.svc" $name $namespace) "localhost") $days $ca }}
{{- $adminNames := uniq (list (printf "%s-admin.%s.svc" $name $namespace) "localhost" .Values.serviceMonitor.serverName) }}
{{- $adminServer := genSignedCert "sluice-admin" (list "127.0.0.1") $adminNames $days $adminCA }}
{{- $operator := genSignedCert "sluice-operator" nil nil $days $adminCA }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-ca
  namespace: {{ quote $namespace }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
  annotations:
    # Running pods trust this CA, also after the chart is installed again.
    helm.sh/resource-policy: keep
data:
  {{- range $file, $authority := $authorities }}
  {{ $file }}.crt: {{ b64enc $authority.Cert }}
  {{ $file }}.key: {{ b64enc $authority.Key }}
  {{- end }}
  bin.key: {{ $binKey }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Values.tlsSecret | quote }}
  namespace: {{ quote $namespace }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
data:
  ca.crt: {{ b64enc $ca.Cert }}
  server.crt: {{ b64enc $server.Cert }}
  server.key: {{ b64enc $server.Key }}
  admin-ca.crt: {{ b64enc $adminCA.Cert }}
  admin-server.crt: {{ b64enc $adminServer.Cert }}
  admin-server.key: {{ b64enc $adminServer.Key }}
  bin.key: {{ $binKey }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-admin
  namespace: {{ quote $namespace }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
data:
  kubeconfig: {{ include "sluice.adminKubeconfig" (dict "port" .Values.ports.admin "ca" $adminCA "operator" $operator) | b64enc }}
{{- end }}
{{- if .Values.inCluster.admission }}
---
{{ include "sluice.admission" (dict "chart" . "gatewayCA" $gatewayCA) }}
{{- end }}
{{- end }}

{{- define "sluice.adminKubeconfig" -}}
apiVersion: v1
kind: Config
current-context: sluice-admin
contexts:
- name: sluice-admin
  context: { cluster: sluice-admin, user: sluice-operator }
clusters:
- name: sluice-admin
  cluster:
    server: https://127.0.0.1:{{ .port }}
    tls-server-name: localhost
    certificate-authority-data: {{ b64enc .ca.Cert }}
users:
- name: sluice-operator
  user:
    client-certificate-data: {{ b64enc .operator.Cert }}
    client-key-data: {{ b64enc .operator.Key }}
{{ end }}
