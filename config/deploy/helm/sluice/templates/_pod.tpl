{{/* What the values mean for the workload, as JSON. */}}
{{- define "sluice.layout" -}}
{{- $inCluster := include "sluice.inCluster" . }}
{{- $hostNetwork := and .Values.hostNetwork (not $inCluster) }}
{{- $onControlPlane := and (hasKey (.Values.nodeSelector | default dict) "node-role.kubernetes.io/control-plane") (not $inCluster) }}
{{- $kind := "Deployment" }}
{{- if .Values.stateClaim }}
{{- $kind = "StatefulSet" }}
{{- else if and $hostNetwork $onControlPlane (not (hasKey .Values "replicas")) }}
{{- $kind = "DaemonSet" }}
{{- end }}
{{- $state := .Values.stateVolume | default dict }}
{{- if not (or $state .Values.stateClaim) }}
{{- /* The host network allows one replica on a node, so a directory there is its own. */}}
{{- $hostPath := dict "path" (print "/var/lib/sluice-chart/" (include "sluice.globalName" .)) "type" "DirectoryOrCreate" }}
{{- $state = $hostNetwork | ternary (dict "hostPath" $hostPath) (dict "emptyDir" dict) }}
{{- end }}
{{- $replicas := hasKey .Values "replicas" | ternary .Values.replicas 2 | int }}
{{- toJson (dict "kind" $kind "replicas" $replicas "hostNetwork" $hostNetwork "onControlPlane" $onControlPlane "state" $state) }}
{{- end }}

{{- define "sluice.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- define "sluice.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* The pod's fields that the gateway and the check before an upgrade share. */}}
{{- define "sluice.podSettings" -}}
{{- $inCluster := include "sluice.inCluster" . }}
{{- $layout := include "sluice.layout" . | fromJson }}
{{- $role := "node-role.kubernetes.io/control-plane" }}
{{- $nodeSelector := deepCopy (.Values.nodeSelector | default dict) }}
{{- /* kubeadm leaves the label empty, and k3s and RKE2 set it to "true", so an affinity selects it. */}}
{{- if not (get $nodeSelector $role) }}
{{- $_ := unset $nodeSelector $role }}
{{- end }}

{{- $tolerations := list }}
{{- if hasKey .Values "tolerations" }}
{{- $tolerations = .Values.tolerations }}
{{- else if eq $layout.kind "DaemonSet" }}
{{- $tolerations = list (dict "operator" "Exists") }}
{{- else if not $inCluster }}
{{- $tolerations = list (dict "key" $role "operator" "Exists" "effect" "NoSchedule") }}
{{- end }}
{{- /* A node is not ready until its network plugin has reached the kubernetes Service. */}}
{{- if and .Values.publishService (not (has (dict "operator" "Exists") $tolerations)) }}
{{- range list "not-ready" "network-unavailable" }}
{{- $tolerations = append $tolerations (dict "key" (print "node.kubernetes.io/" .) "operator" "Exists") }}
{{- end }}
{{- end -}}

automountServiceAccountToken: false
hostNetwork: {{ $layout.hostNetwork }}
{{- if hasKey .Values "priorityClassName" }}
priorityClassName: {{ .Values.priorityClassName | quote }}
{{- else if not $inCluster }}
priorityClassName: system-cluster-critical
{{- end }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson $nodeSelector }}
tolerations: {{ toJson $tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  # Otherwise every start makes the state's private files readable for the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "sluice.nodeAffinity" -}}
nodeAffinity:
  requiredDuringSchedulingIgnoredDuringExecution:
    nodeSelectorTerms:
    - matchExpressions: [{ key: node-role.kubernetes.io/control-plane, operator: Exists }]
{{- end }}

{{- define "sluice.volumeMounts" -}}
- { name: config, mountPath: /etc/sluice/config, readOnly: true }
- { name: rules, mountPath: /etc/sluice/rules, readOnly: true }
- { name: tls, mountPath: /etc/sluice/tls, readOnly: true }
- { name: state, mountPath: /etc/sluice/state }
{{- if include "sluice.inCluster" . }}
- { name: account, mountPath: /etc/sluice/account, readOnly: true }
{{- end }}
{{- end }}
