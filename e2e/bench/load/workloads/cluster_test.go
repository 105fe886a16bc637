package workloads

import (
	"bytes"
	"encoding/json"
	"maps"
	"testing"

	corev1 "k8s.io/api/core/v1"
)

func TestBothEncodingsHoldTheSamePod(t *testing.T) {
	cluster := Cluster{Pods: 3000, Nodes: 100}
	for number := 0; number < cluster.Pods; number += 37 {
		for stage := range stages {
			pod := cluster.Pod(number, 1)
			pod.Stage = stage
			var decoded corev1.Pod
			if err := decoded.Unmarshal(pod.Append(nil, Protobuf)); err != nil {
				t.Fatal(err)
			}
			text := pod.Append(nil, JSON)
			if !bytes.Equal(Encode(&decoded, JSON), text) || bytes.Contains(text, []byte("~")) || !json.Valid(text) {
				t.Fatalf("pod %d at stage %d differs, or has a marker:\n%s\n%s", number, stage, text, Encode(&decoded, JSON))
			}
		}
	}
}

func TestKeysAscendAndPodsAreSpreadAsDocumented(t *testing.T) {
	cluster := Cluster{Pods: 6000, Nodes: 150}
	bySize := map[int]int{}
	byNode := map[string]int{}
	previous := ""
	for number := range cluster.Pods {
		pod := cluster.Pod(number, 0)
		if pod.Path() <= previous {
			t.Fatalf("%s follows %s", pod.Path(), previous)
		}
		previous = pod.Path()
		bySize[pod.replicas]++
		byNode[pod.Node()]++
	}
	if !maps.Equal(bySize, map[int]int{5: 3000, 30: 1500, 250: 1500}) {
		t.Errorf("the pods by the size of their workload are %v", bySize)
	}
	for node := range cluster.Nodes {
		if count := byNode[NodeName(node)]; count != 40 {
			t.Errorf("node %d has %d pods", node, count)
		}
	}
}
