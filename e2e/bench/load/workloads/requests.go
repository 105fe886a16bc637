package workloads

// The bodies of the requests with which a real control plane gets pods like these.

func (p Pod) expand(text []byte) string {
	return string(p.shape().slots.stencil(text, JSON).apply(nil, p))
}

// Workload is the name of the pod's Deployment and of its service account.
func (p Pod) Workload() string { return p.expand([]byte(p.shape().name)) }

// TokenVolume is the name of the volume with the service account's token.
func (p Pod) TokenVolume() string { return p.expand([]byte(p.shape().tokenVolume)) }

// Deployment has none of the fields that a control plane adds to a pod.
func (p Pod) Deployment() string {
	s := p.shape()
	spec := object{"replicas": p.replicas, "selector": object{"matchLabels": s.template.Labels}, "template": s.template}
	return p.expand(mustJSON(object{"metadata": object{"name": s.name}, "spec": spec}))
}

// StatusPatches make the pod a running one. They are by the name of their writer.
func (p Pod) StatusPatches() map[string]string {
	s := p.shape()
	patches := map[string]string{"kubelet": p.expand(mustJSON(object{"status": kubeletStatus(s.pod(Running).Status)}))}
	if annotations := s.networkAnnotations(); annotations != nil {
		patches["calico"] = p.expand(mustJSON(object{"metadata": object{"annotations": annotations}}))
	}
	return patches
}
