apiVersion: v1
kind: Service
metadata:
  name: {{ include "sluice.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.clusterIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  selector: {{- include "sluice.selector" . | nindent 4 }}
  ports:
  - { name: https, port: {{ .Values.service.port }}, targetPort: https }
---
# Separate, so that a LoadBalancer never exposes the admin API, and unready replicas are scraped too.
# The command line finds the replicas through it.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "sluice.name" . }}-admin
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "sluice.labels" . | nindent 4 }}
    app.kubernetes.io/component: admin
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "sluice.selector" . | nindent 4 }}
  ports:
  - { name: admin, port: {{ .Values.ports.admin }}, targetPort: admin }
