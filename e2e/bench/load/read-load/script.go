package main

import (
	"cmp"
	"encoding/json"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"sluice.local/load/workloads"
)

// A roll replaces a pod with these events: the new pod's first three stages, and the old one's deletion.
const eventsPerRolledPod = 4

// So many pods are replaced together, which is a fifth of the largest workload.
const surgeMax = 50

// A script is the contents of one resource, and an endless history of changes. Object i is created
// at workloads.FirstVersion + i, and the events have the versions after those.
type script struct {
	resource, kind string
	count          int
	// item appends object i as it was before any event.
	item func(out []byte, encoding workloads.Encoding, i int) []byte
	// event returns the type and the object of event n. It is nil if nothing ever changes.
	event func(out []byte, encoding workloads.Encoding, n int) (string, []byte)
}

// versionAfter is the resource version once so many events have happened.
func (s script) versionAfter(events int) int { return workloads.FirstVersion + s.count - 1 + events }

func scriptedCluster() workloads.Cluster {
	return workloads.Cluster{Pods: *pods, Nodes: min(max(*pods / *nodeSize, 1), workloads.NodesMax)}
}

func chosenScript() script {
	switch {
	case *podsFile != "":
		return savedPods(*podsFile)
	case *unrelated:
		return unrelatedObjects(*pods)
	}
	return rollingPods(scriptedCluster())
}

// rollingPods rolls one workload after the other, and then begins again. It replaces neighbors together,
// and they reach each stage in another order.
func rollingPods(cluster workloads.Cluster) script {
	together := surgeMax
	for surgeMax%together != 0 || cluster.Pods%together != 0 || cluster.Nodes%together != 0 {
		together--
	}
	// None shares a factor with surgeMax, so each visits every pod of a group.
	strides := [eventsPerRolledPod]int{7, 13, 31, 19}
	s := script{resource: "pods", kind: "Pod", count: cluster.Pods}
	s.item = func(out []byte, encoding workloads.Encoding, i int) []byte {
		return cluster.Pod(i, 0).Append(out, encoding)
	}
	s.event = func(out []byte, encoding workloads.Encoding, n int) (string, []byte) {
		step := n / together % eventsPerRolledPod
		replaced := n/(together*eventsPerRolledPod)*together + (n+step+1)*strides[step]%together
		roll := replaced/cluster.Pods + 1
		if workloads.Stage(step) == workloads.Deleted {
			roll--
		}
		pod := cluster.Pod(replaced%cluster.Pods, roll)
		pod.Stage, pod.Version = workloads.Stage(step), s.versionAfter(n+1)
		return [eventsPerRolledPod]string{"ADDED", "MODIFIED", "MODIFIED", "DELETED"}[step], pod.Append(out, encoding)
	}
	return s
}

// unrelatedObjects updates one ConfigMap after the other.
func unrelatedObjects(count int) script {
	s := script{resource: "configmaps", kind: "ConfigMap", count: count}
	s.item = func(out []byte, encoding workloads.Encoding, i int) []byte {
		return append(out, workloads.Encode(workloads.UnrelatedConfigMap(i, 0, workloads.FirstVersion+i), encoding)...)
	}
	s.event = func(out []byte, encoding workloads.Encoding, n int) (string, []byte) {
		return "MODIFIED", append(out, workloads.Encode(workloads.UnrelatedConfigMap(n%count, n/count+1, s.versionAfter(n+1)), encoding)...)
	}
	return s
}

// savedPods has those of a JSON list, with new resource versions.
func savedPods(file string) script {
	var list corev1.PodList
	content, err := os.ReadFile(file)
	if err == nil {
		err = json.Unmarshal(content, &list)
	}
	if err != nil {
		fail("cannot read the pods in", file+":", err)
	}
	if len(list.Items) == 0 {
		fail(file, "has no pods: save those of kubectl get pods -A -o json --show-managed-fields")
	}
	slices.SortFunc(list.Items, func(a, b corev1.Pod) int { return cmp.Compare(a.Namespace+"/"+a.Name, b.Namespace+"/"+b.Name) })
	s := script{resource: "pods", kind: "Pod", count: len(list.Items)}
	s.item = func(out []byte, encoding workloads.Encoding, i int) []byte {
		pod := list.Items[i]
		pod.TypeMeta, pod.ResourceVersion = metav1.TypeMeta{}, strconv.Itoa(workloads.FirstVersion+i)
		return append(out, workloads.Encode(&pod, encoding)...)
	}
	return s
}

// scriptedPaths returns those of up to a thousand pods, from all over the scripted cluster.
func scriptedPaths() (paths []string) {
	cluster := scriptedCluster()
	// An even step could meet only the first pods of workloads.
	for _, i := range rand.New(rand.NewPCG(1, 1)).Perm(cluster.Pods)[:min(cluster.Pods, 1000)] {
		paths = append(paths, cluster.Pod(i, 0).Path())
	}
	return paths
}
