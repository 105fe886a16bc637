{{- if .Values.serviceMonitor.enabled }}
{{- if not (and .Values.admin.tokenReview (or .Values.admin.readOnlyUsers .Values.admin.readOnlyGroups)) }}
{{- fail "serviceMonitor needs admin.tokenReview, and Prometheus' service account in admin.readOnlyUsers" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "sluice.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "sluice.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "sluice.selector" . | nindent 6 }}
      app.kubernetes.io/component: admin
  endpoints:
  - port: admin
    scheme: https
    interval: {{ .Values.serviceMonitor.interval | quote }}
    # The operator sets a target label `endpoint`, which would displace Sluice's own.
    honorLabels: true
    bearerTokenFile: /var/run/secrets/kubernetes.io/serviceaccount/token
    tlsConfig:
      serverName: {{ .Values.serviceMonitor.serverName | quote }}
      ca:
        {{- with (.Values.certificateSecrets).admin }}
        secret: { name: {{ quote . }}, key: ca.crt }
        {{- else }}
        secret: { name: {{ .Values.tlsSecret | quote }}, key: admin-ca.crt }
        {{- end }}
{{- end }}
