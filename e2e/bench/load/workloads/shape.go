package workloads

import (
	"encoding/json"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
)

const (
	// So many that two workloads of a namespace rarely have the same template.
	shapeCount = 1000
	// The first ReplicaSets were created in the three months from this time.
	firstSecond = 1_790_000_000
	day         = 24 * 3600
	suffixWidth = 5
)

// A shape is a pod template, with the markers of all that differs between its pods.
type shape struct {
	slots    slots
	template corev1.PodTemplateSpec

	name, namespace, hash, suffix, uid, ownerUID, version string
	node, hostIP, podIP, tokenVolume                      string
	// The network plugin's ID of the pod, for the shapes that it annotates.
	sandboxID string
	// By the name of the container.
	containerIDs, imageIDs map[string]string

	created, scheduled, initialized, started, ready, deleted metav1.Time

	path     stencil
	stencils [stages][encodings]func() stencil
}

var shapes = func() (all [shapeCount]func() *shape) {
	for number := range all {
		all[number] = sync.OnceValue(func() *shape { return newShape(dice(number)) })
	}
	return all
}()

func (p Pod) shape() *shape { return shapes[dice(p.workload).IntN(shapeCount)]() }

func newShape(random *rand.Rand) *shape {
	s := &shape{containerIDs: map[string]string{}, imageIDs: map[string]string{}}
	s.markIdentity(8 + random.IntN(20))
	s.markTimes()
	s.template = author{random, &s.slots, s.name}.template()
	if random.IntN(3) == 0 {
		s.sandboxID = s.slots.digits(ofPod, hexDigits, 64)
	}
	for _, container := range slices.Concat(s.template.Spec.InitContainers, s.template.Spec.Containers) {
		s.containerIDs[container.Name] = s.slots.digits(ofPod, hexDigits, 64)
		s.imageIDs[container.Name] = s.slots.digits(ofReplicaSet, hexDigits, 64)
	}
	s.path = s.slots.stencil([]byte("/api/v1/namespaces/"+s.namespace+"/pods/"+s.podName()), JSON)
	for stage := range stages {
		for encoding := range encodings {
			s.stencils[stage][encoding] = sync.OnceValue(func() stencil { return s.slots.stencil(Encode(s.pod(stage), encoding), encoding) })
		}
	}
	return s
}

func (s *shape) markIdentity(nameLength int) {
	s.name = s.slots.text(nameLength, func(pod Pod) string {
		// The first letter puts a namespace's workloads in order.
		first := string(rune('a' + 2*(pod.workload%workloadsPerNamespace)))
		return first + author{Rand: dice(pod.workload, nameLength)}.phrase(nameLength, "-")[:nameLength-2] + "s"
	})
	s.namespace = s.slots.text(len(Pod{}.Namespace()), Pod.Namespace)
	s.hash = s.slots.digits(ofReplicaSet, nameDigits[:10], 10)
	s.suffix = s.slots.text(suffixWidth, ascendingSuffix)
	s.uid = s.slots.uid(ofPod)
	s.ownerUID = s.slots.uid(ofReplicaSet)
	s.version = s.slots.text(len(strconv.Itoa(FirstVersion)), func(pod Pod) string { return strconv.Itoa(pod.Version) })
	s.node = s.slots.text(len(NodeName(0)), Pod.Node)
	s.hostIP = s.slots.text(len(address(0, ".")), func(pod Pod) string { return address(pod.node, ".") })
	s.podIP = s.slots.random(ofPod, len(s.hostIP), func(random *rand.Rand) string { return address(random.Int(), ".") })
	s.tokenVolume = "kube-api-access-" + s.slots.digits(ofPod, nameDigits, suffixWidth)
}

// ascendingSuffix is random within the replica's own share of all suffixes.
func ascendingSuffix(pod Pod) string {
	const base = len(nameDigits)
	share := base * base * base * base * base / pod.replicas
	value := pod.Replica*share + dice(pod.number, pod.roll).IntN(share)
	suffix := make([]byte, suffixWidth)
	for index := range slices.Backward(suffix) {
		suffix[index] = nameDigits[value%base]
		value /= base
	}
	return string(suffix)
}

// markTimes makes each pod's times its own: a roll takes minutes, and one pod in five has been replaced since.
func (s *shape) markTimes() {
	for steps, time := range []*metav1.Time{&s.created, &s.scheduled, &s.initialized, &s.started, &s.ready, &s.deleted} {
		*time = s.slots.time(func(pod Pod) int {
			random := dice(pod.number, pod.roll, 0)
			seconds := firstSecond + dice(pod.workload, 0).IntN(90*day) + 30*day*pod.roll + random.IntN(20*pod.replicas)
			if random.IntN(5) == 0 {
				seconds += random.IntN(29 * day)
			}
			for step := range steps {
				seconds += random.IntN(2 + 6*step)
			}
			return seconds
		})
	}
}

func (s *shape) podName() string { return s.name + "-" + s.hash + "-" + s.suffix }

// pod follows a pod's life, and gives each of its writers the fields that it would own.
func (s *shape) pod(stage Stage) *corev1.Pod {
	template := s.template.DeepCopy()
	pod := &corev1.Pod{ObjectMeta: template.ObjectMeta, Spec: template.Spec}
	pod.GenerateName = s.name + "-" + s.hash + "-"
	pod.Labels["pod-template-hash"] = s.hash
	pod.OwnerReferences = []metav1.OwnerReference{{
		APIVersion: "apps/v1", Kind: "ReplicaSet", Name: s.name + "-" + s.hash, UID: types.UID(s.ownerUID), Controller: new(true), BlockOwnerDeletion: new(true),
	}}
	pod.Spec.EnableServiceLinks = new(true)
	pod.ManagedFields = []metav1.ManagedFieldsEntry{managedFields("kube-controller-manager", "", s.created, object{"metadata": pod.ObjectMeta, "spec": pod.Spec})}

	pod.Name, pod.Namespace, pod.UID, pod.ResourceVersion = s.podName(), s.namespace, types.UID(s.uid), s.version
	pod.Generation, pod.CreationTimestamp = 1, s.created
	s.admit(&pod.Spec)
	pod.Status = s.status(&pod.Spec, stage)
	if stage == Pending {
		return pod
	}
	pod.Spec.NodeName = s.node
	if annotations := s.networkAnnotations(); annotations != nil && stage >= Running {
		maps.Copy(pod.Annotations, annotations)
		pod.ManagedFields = append(pod.ManagedFields, managedFields("calico", "status", s.initialized, object{"metadata": object{"annotations": annotations}}))
	}
	reported := [stages]metav1.Time{Starting: s.scheduled, Running: s.ready, Deleted: s.deleted}[stage]
	pod.ManagedFields = append(pod.ManagedFields, managedFields("kubelet", "status", reported, object{"status": kubeletStatus(pod.Status)}))
	if stage == Deleted {
		pod.Generation, pod.DeletionTimestamp, pod.DeletionGracePeriodSeconds = 2, &s.deleted, new(int64(0))
	}
	return pod
}

func (s *shape) networkAnnotations() map[string]string {
	if s.sandboxID == "" {
		return nil
	}
	const prefix = "cni.projectcalico.org/"
	return map[string]string{prefix + "containerID": s.sandboxID, prefix + "podIP": s.podIP + "/32", prefix + "podIPs": s.podIP + "/32"}
}

// admit does what an apiserver's default admission plugins do.
func (s *shape) admit(spec *corev1.PodSpec) {
	namespace := &corev1.ObjectFieldSelector{APIVersion: "v1", FieldPath: "metadata.namespace"}
	sources := []corev1.VolumeProjection{
		{ServiceAccountToken: &corev1.ServiceAccountTokenProjection{ExpirationSeconds: new(int64(3607)), Path: "token"}},
		{ConfigMap: &corev1.ConfigMapProjection{
			LocalObjectReference: corev1.LocalObjectReference{Name: "kube-root-ca.crt"}, Items: []corev1.KeyToPath{{Key: "ca.crt", Path: "ca.crt"}},
		}},
		{DownwardAPI: &corev1.DownwardAPIProjection{Items: []corev1.DownwardAPIVolumeFile{{Path: "namespace", FieldRef: namespace}}}},
	}
	projected := &corev1.ProjectedVolumeSource{Sources: sources, DefaultMode: new(int32(0o644))}
	spec.Volumes = append(spec.Volumes, corev1.Volume{Name: s.tokenVolume, VolumeSource: corev1.VolumeSource{Projected: projected}})
	mount := corev1.VolumeMount{Name: s.tokenVolume, ReadOnly: true, MountPath: "/var/run/secrets/kubernetes.io/serviceaccount"}
	for _, containers := range [][]corev1.Container{spec.InitContainers, spec.Containers} {
		for index := range containers {
			containers[index].VolumeMounts = append(containers[index].VolumeMounts, mount)
		}
	}
	for _, taint := range []string{corev1.TaintNodeNotReady, corev1.TaintNodeUnreachable} {
		spec.Tolerations = append(spec.Tolerations, corev1.Toleration{
			Key: taint, Operator: corev1.TolerationOpExists, Effect: corev1.TaintEffectNoExecute, TolerationSeconds: new(int64(300)),
		})
	}
	spec.Priority, spec.PreemptionPolicy = new(int32(0)), new(corev1.PreemptLowerPriority)
}

// Message is any of Kubernetes' types.
type Message interface{ Marshal() ([]byte, error) }

// Encode panics on an error, which only a message that this program has made up wrongly can cause.
func Encode(message Message, encoding Encoding) []byte {
	if encoding == JSON {
		return mustJSON(message)
	}
	return must(message.Marshal())
}

func mustJSON(value any) []byte { return must(json.Marshal(value)) }

func must(encoded []byte, err error) []byte {
	if err != nil {
		panic(err)
	}
	return encoded
}
