// Package workloads makes up the pods of a large cluster. Each is a function of its number, so that
// millions take no memory. See ../../fleet/README.md.
package workloads

import (
	"fmt"
	"math/rand/v2"
	"slices"
)

// Encoding is that of an item of a list, which has no kind and no envelope.
type Encoding int

const (
	JSON Encoding = iota
	Protobuf
	encodings
)

// Stage is how far a pod has come in its life.
type Stage int

const (
	// Pending is a pod as its ReplicaSet has created it.
	Pending Stage = iota
	// Starting has a node and the kubelet's first status.
	Starting
	Running
	// Deleted is a pod's last state, with its containers terminated.
	Deleted
	stages
)

const (
	// FirstVersion is the least resource version. All must have the same number of digits.
	FirstVersion = 100_000_000
	LastVersion  = 999_999_999
	// NodesMax keeps the nodes' names apart.
	NodesMax              = 1_000_000
	workloadsPerNamespace = 10
	// This prime scatters a workload's pods, and gives all nodes equally many.
	nodeStride = 1_000_003
)

// Half of the pods are in workloads of 5, a quarter in those of 30, and a quarter in those of 250.
var blockSizes = slices.Concat(slices.Repeat([]int{5}, 300), slices.Repeat([]int{30}, 25), slices.Repeat([]int{250}, 3))

// block has one of each 3,000 consecutive pods.
var block = func() (pods []Pod) {
	for workload, index := range rand.New(rand.NewPCG(1, 1)).Perm(len(blockSizes)) {
		for replica := range blockSizes[index] {
			pods = append(pods, Pod{workload: workload, Replica: replica, replicas: blockSizes[index]})
		}
	}
	return pods
}()

// Cluster gives its nodes equally many pods if their number divides that of the pods.
type Cluster struct{ Pods, Nodes int }

// Pod is one pod at one moment.
type Pod struct {
	Stage   Stage
	Version int
	// Replica counts from 0 within its workload.
	Replica int

	number, roll, node, workload, replicas int
}

// Pod returns a running pod, after its workload has rolled so often. In one roll, keys sort by number.
func (c Cluster) Pod(number, roll int) Pod {
	pod := block[number%len(block)]
	pod.replicas = min(pod.replicas, c.Pods-(number-pod.Replica))
	pod.workload += number / len(block) * len(blockSizes)
	pod.number = number
	pod.roll = roll
	pod.node = (number + roll) * nodeStride % c.Nodes
	pod.Stage = Running
	pod.Version = FirstVersion + number
	return pod
}

// Append appends the pod as an item of a list.
func (p Pod) Append(out []byte, encoding Encoding) []byte {
	return p.shape().stencils[p.Stage][encoding]().apply(out, p)
}

// Namespace is shared by ten workloads.
func (p Pod) Namespace() string {
	return fmt.Sprintf("team-%06d", p.workload/workloadsPerNamespace)
}

// Path is the pod's path in the API.
func (p Pod) Path() string { return string(p.shape().path.apply(nil, p)) }

// Node is the name of its node.
func (p Pod) Node() string { return NodeName(p.node) }

// NodeName is as on a cloud, where it contains the node's address.
func NodeName(node int) string {
	return "ip-" + address(node, "-") + ".eu-west-1.compute.internal"
}

// address has three digits in each of its last octets, so that all are equally long.
func address(number int, dot string) string {
	const values = 150
	return fmt.Sprint("10", dot, 100+number/values/values%values, dot, 100+number/values%values, dot, 100+number%values)
}

// dice gives the same numbers for the same keys.
func dice(keys ...int) *rand.Rand {
	var seed uint64
	for _, key := range keys {
		seed = rand.NewPCG(seed, uint64(key)).Uint64()
	}
	return rand.New(rand.NewPCG(seed, seed))
}
