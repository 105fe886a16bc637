{{/*
Sends labelled pods to the gateway.

A pod can mount ConfigMaps only from its own namespace, and would not start while one is missing.
So the CA certificates travel in an annotation, which the downward API turns into ca.crt. They
include the cluster's, for clients that also call kubelets or kubernetes.default.svc.

There is one patch, which applies whole or not at all. A pod that it might break is left alone.
*/}}
{{- define "sluice.admission" -}}
{{- $gatewayCA := print (trim .gatewayCA) "\n" }}
{{- with .chart }}
{{- $name := include "sluice.globalName" . }}
{{- $host := .Values.service.clusterIP | default (printf "%s.%s.svc" (include "sluice.name" .) .Release.Namespace) }}
{{- $clusterCA := .Values.inCluster.clusterCA | default (dig "data" "ca.crt" "" (lookup "v1" "ConfigMap" "kube-system" "kube-root-ca.crt")) }}
{{- /* Without access to a cluster, Helm knows neither its ConfigMaps nor its APIs. */}}
{{- if and (lookup "v1" "Namespace" "" "kube-system") (not (.Capabilities.APIVersions.Has "admissionregistration.k8s.io/v1/MutatingAdmissionPolicy")) }}
{{- fail "mode=inCluster needs MutatingAdmissionPolicy, which Kubernetes has since 1.36; or set inCluster.admission=false and configure pods yourself" }}
{{- end -}}
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  # For containers that a webhook adds.
  reinvocationPolicy: IfNeeded
  {{- if not $clusterCA }}
  # The last resort, because each apiserver then keeps a copy of all ConfigMaps.
  paramKind: { apiVersion: v1, kind: ConfigMap }
  {{- end }}
  matchConstraints:
    resourceRules:
    - { apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE] }
    namespaceSelector:
      matchExpressions:
      - { key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system] }
    objectSelector:
      matchExpressions:
      - { key: app.kubernetes.io/name, operator: NotIn, values: [sluice] }
      - { key: sluice.io/gateway, operator: NotIn, values: ["off"] }
  variables:
  - name: address
    expression: |
      {"KUBERNETES_SERVICE_HOST": {{ quote $host }}, "KUBERNETES_SERVICE_PORT": {{ .Values.service.port | int | quote }}}
  - name: bundle
    expression: |
      {{ toJson $gatewayCA }} + {{ empty $clusterCA | ternary `params.data["ca.crt"]` (toJson $clusterCA) }}
  - name: field
    expression: |
      "metadata.annotations['sluice.io/ca-bundle']"
  - name: volumes
    expression: object.spec.?volumes.orValue([])
  # Where the service account volume gets ca.crt. A copy of a changed pod has the annotation's already.
  - name: sources
    expression: |
      variables.volumes.transformList(v, volume, volume.name.startsWith("kube-api-access-") && has(volume.projected),
        volume.projected.sources.transformList(s, source,
          has(source.configMap)
            ? source.configMap.name == "kube-root-ca.crt" && source.configMap.?items.orValue([]).map(it, it.path) == ["ca.crt"]
            : source.?downwardAPI.?items.orValue([]).map(it, it.?fieldRef.?fieldPath.orValue("")) == [variables.field],
          {"volume": string(volume.name), "path": "/spec/volumes/%d/projected/sources/%d".format([v, s])})
      ).flatten()
  # The containers that use this volume and have no other apiserver address, with what they lack.
  - name: containers
    expression: |
      ["initContainers", "containers"].map(list,
        (list == "containers" ? object.spec.containers : object.spec.?initContainers.orValue([])).transformList(c, container,
          container.?volumeMounts.orValue([]).exists(mount,
            mount.mountPath == "/var/run/secrets/kubernetes.io/serviceaccount" &&
            variables.sources.exists(source, source.volume == mount.name)) &&
          container.?env.orValue([]).all(it,
            !(it.name in variables.address) || it.?value.orValue("") == variables.address[it.name]),
          {
            "path": dyn("/spec/%s/%d/env".format([list, c])),
            "hasEnv": dyn(size(container.?env.orValue([])) > 0),
            "missing": dyn(["KUBERNETES_SERVICE_PORT", "KUBERNETES_SERVICE_HOST"].filter(name,
              !container.?env.orValue([]).exists(it, it.name == name)))
          })
      ).flatten()
  - name: annotations
    expression: object.metadata.?annotations.orValue({})
  # Kubernetes rejects a pod with more than 256 KiB of annotations.
  - name: fits
    expression: |
      variables.annotations.transformList(key, value, size(key) + size(bytes(value))).sum() + size(variables.bundle) < 250000
  - name: resolves
    {{- if .Values.service.clusterIP }}
    expression: "true"
    {{- else }}
    # The Service's name needs the cluster's DNS and its search path, which Windows lacks, and which
    # musl skips for a name with ndots dots.
    expression: |
      (object.spec.dnsPolicy == "ClusterFirstWithHostNet" ||
        object.spec.dnsPolicy == "ClusterFirst" && !object.spec.?hostNetwork.orValue(false)) &&
      !object.spec.?dnsConfig.?options.orValue([]).exists(it, it.name == "ndots" && it.?value.orValue("") in ["0", "1", "2"]) &&
      object.spec.?os.?name.orValue("") != "windows" &&
      object.spec.?nodeSelector[?"kubernetes.io/os"].orValue("") != "windows"
    {{- end }}
  mutations:
  - patchType: JSONPatch
    jsonPatch:
      # The variables go first, so that the container's own can refer to them.
      expression: |
        size(variables.containers) == 0 || !variables.resolves || !variables.fits ? [] :
        (size(variables.annotations) > 0 ? [] : [JSONPatch{op: "add", path: "/metadata/annotations", value: {}}]) +
        [JSONPatch{op: "add", path: "/metadata/annotations/sluice.io~1ca-bundle", value: variables.bundle}] +
        variables.sources.map(source, JSONPatch{op: "replace", path: source.path, value:
          {"downwardAPI": {"items": [{"path": dyn("ca.crt"), "fieldRef": dyn({"apiVersion": "v1", "fieldPath": string(variables.field)})}]}}}) +
        variables.containers.filter(it, !it.hasEnv).map(it, JSONPatch{op: "add", path: it.path, value: []}) +
        variables.containers.map(it, it.missing.map(name,
          JSONPatch{op: "add", path: it.path + "/0", value: {"name": string(name), "value": string(variables.address[name])}})).flatten()
{{- range $suffix, $selector := dict "namespaces" "namespaceSelector" "pods" "objectSelector" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}-{{ $suffix }}
  labels: {{- include "sluice.labels" $.chart | nindent 4 }}
spec:
  policyName: {{ $name }}
  {{- if not $clusterCA }}
  paramRef: { namespace: kube-system, name: kube-root-ca.crt, parameterNotFoundAction: Allow }
  {{- end }}
  matchResources:
    {{ $selector }}:
      matchLabels: { sluice.io/gateway: "on" }
{{- end }}
{{- end }}
{{- end }}
