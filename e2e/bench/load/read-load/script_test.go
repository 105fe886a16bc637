package main

import (
	"maps"
	"testing"

	corev1 "k8s.io/api/core/v1"

	"sluice.local/load/workloads"
)

func TestRollsReplaceEveryPodWithValidEvents(t *testing.T) {
	const rolls = 2
	for _, cluster := range []workloads.Cluster{{Pods: 300, Nodes: 100}, {Pods: 60, Nodes: 30}, {Pods: 7, Nodes: 1}} {
		pathsAfter := func(roll int) map[string]bool {
			paths := map[string]bool{}
			for i := range cluster.Pods {
				paths[cluster.Pod(i, roll).Path()] = true
			}
			return paths
		}
		s := rollingPods(cluster)
		// Whether each pod that exists is running.
		running := pathsAfter(0)
		for n := range rolls * cluster.Pods * eventsPerRolledPod {
			eventType, item := s.event(nil, workloads.Protobuf, n)
			var pod corev1.Pod
			if err := pod.Unmarshal(item); err != nil {
				t.Fatal(err)
			}
			path := "/api/v1/namespaces/" + pod.Namespace + "/pods/" + pod.Name
			if _, exists := running[path]; exists == (eventType == "ADDED") || number(pod.ResourceVersion) != s.versionAfter(n+1) {
				t.Fatalf("event %d of %v is %s of %s at version %s", n, cluster, eventType, path, pod.ResourceVersion)
			}
			running[path] = pod.Status.Phase == corev1.PodRunning
			if eventType == "DELETED" {
				delete(running, path)
			}
		}
		if !maps.Equal(running, pathsAfter(rolls)) {
			t.Errorf("%v has other pods after its rolls", cluster)
		}
	}
}
