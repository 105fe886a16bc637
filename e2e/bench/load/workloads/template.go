package workloads

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/intstr"
)

var words = strings.Fields(`access account address admin agent alert analytics api archive audit auth backend backup batch billing
	broker bucket buffer cache catalog cert channel checkout client cluster collector config connect consumer controller cron customer
	dashboard data database debug delivery deploy discovery dispatch domain driver edge email endpoint engine event export feature feed
	filter flag format frontend gateway graph group grpc handler health heap history host identity image import index ingest interval
	inventory job journal kafka key leader ledger level limit listen loader lock log login manager media memory mesh message metrics
	migration mode model monitor network notify oauth offset operator order otel partition password payment peer pipeline policy pool
	postgres pricing profile provider proxy public query queue rate realm redis region registry replica report request retention retry
	review router runtime sample scheduler schema search secret server service session shard shipping signing size socket source
	storage stream sync target task telemetry tenant thread ticket timeout token topic trace upload user vault vendor webhook worker zone`)

// An author makes up what somebody would write into a Deployment, with the defaults that an apiserver adds.
type author struct {
	*rand.Rand
	slots *slots
	// The marker of the workload's name.
	name string
}

func (a author) chance(percent int) bool { return a.IntN(100) < percent }

func (a author) oneOf(choices ...string) string { return choices[a.IntN(len(choices))] }

func (a author) phrase(count int, separator string) string {
	chosen := make([]string, count)
	for index := range chosen {
		chosen[index] = a.oneOf(words...)
	}
	return strings.Join(chosen, separator)
}

// names returns up to so many different ones, and few more often than many.
func (a author) names(most, wordsEach int, separator string) (names []string) {
	for range min(a.IntN(most+1), a.IntN(2*most+1)) {
		if name := a.phrase(wordsEach, separator); !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return names
}

func (a author) value() string {
	switch a.IntN(10) {
	case 0, 1:
		return a.oneOf("true", "false")
	case 2, 3:
		return strconv.Itoa(a.IntN(10_000))
	case 4, 5:
		return fmt.Sprintf("https://%s.%s.svc.cluster.local:%d", a.phrase(2, "-"), a.phrase(1, ""), 1024+a.IntN(9000))
	case 6:
		return a.slots.digits(ofWorkload, hexDigits, 12+a.IntN(24))
	}
	return a.phrase(1+a.IntN(3), a.oneOf("-", "/", ","))
}

func (a author) template() corev1.PodTemplateSpec {
	selector := map[string]string{a.oneOf("app", "app.kubernetes.io/name"): a.name}
	spec := corev1.PodSpec{
		RestartPolicy: corev1.RestartPolicyAlways, TerminationGracePeriodSeconds: new(int64(30 * (1 + a.IntN(3)))),
		DNSPolicy: corev1.DNSClusterFirst, SchedulerName: corev1.DefaultSchedulerName, SecurityContext: &corev1.PodSecurityContext{},
		ServiceAccountName: a.name, DeprecatedServiceAccount: a.name, Volumes: a.volumes(),
	}
	spec.Containers = []corev1.Container{a.container(a.phrase(1, ""), 24, spec.Volumes)}
	for _, role := range []string{"-sidecar", "-exporter"} {
		if a.chance(22) {
			spec.Containers = append(spec.Containers, a.container(a.phrase(1, "")+role, 8, spec.Volumes))
		}
	}
	if a.chance(25) {
		setup := a.container("init-"+a.phrase(1, ""), 5, spec.Volumes)
		setup.Ports, setup.LivenessProbe, setup.ReadinessProbe = nil, nil, nil
		setup.Command = []string{"/bin/sh", "-c", a.phrase(3+a.IntN(30), " ")}
		spec.InitContainers = []corev1.Container{setup}
	}
	if a.chance(45) {
		spec.SecurityContext = &corev1.PodSecurityContext{RunAsUser: new(1000 + a.Int64N(64_000)), RunAsNonRoot: new(true), FSGroup: new(1000 + a.Int64N(9))}
	}
	a.place(&spec, selector)
	return corev1.PodTemplateSpec{ObjectMeta: a.metadata(selector), Spec: spec}
}

func (a author) metadata(selector map[string]string) metav1.ObjectMeta {
	labels := map[string]string{}
	annotations := map[string]string{}
	for key, value := range selector {
		labels[key] = value
	}
	if a.chance(55) {
		version := fmt.Sprintf("%d.%d.%d", a.IntN(9), a.IntN(40), a.IntN(20))
		labels["app.kubernetes.io/instance"] = a.name
		labels["app.kubernetes.io/managed-by"] = "Helm"
		labels["app.kubernetes.io/version"] = version
		labels["helm.sh/chart"] = a.phrase(2, "-") + "-" + version
		annotations["checksum/config"] = a.slots.digits(ofReplicaSet, hexDigits, 64)
	}
	for _, key := range a.names(4, 1, "") {
		labels[key] = a.phrase(1+a.IntN(2), "-")
	}
	if a.chance(35) {
		annotations["prometheus.io/scrape"] = "true"
		annotations["prometheus.io/port"] = strconv.Itoa(9000 + a.IntN(999))
	}
	for _, key := range a.names(3, 2, ".example.com/") {
		annotations[key] = a.value()
	}
	return metav1.ObjectMeta{Labels: labels, Annotations: annotations}
}

func (a author) place(spec *corev1.PodSpec, selector map[string]string) {
	if a.chance(35) {
		spec.NodeSelector = map[string]string{"kubernetes.io/os": "linux", "pool": a.phrase(1, "")}
	}
	if a.chance(25) {
		spec.Tolerations = []corev1.Toleration{{Key: a.phrase(2, "-"), Operator: corev1.TolerationOpExists, Effect: corev1.TaintEffectNoSchedule}}
	}
	if a.chance(30) {
		term := corev1.PodAffinityTerm{LabelSelector: &metav1.LabelSelector{MatchLabels: selector}, TopologyKey: a.oneOf(corev1.LabelHostname, corev1.LabelTopologyZone)}
		preferred := []corev1.WeightedPodAffinityTerm{{Weight: 1 + a.Int32N(100), PodAffinityTerm: term}}
		spec.Affinity = &corev1.Affinity{PodAntiAffinity: &corev1.PodAntiAffinity{PreferredDuringSchedulingIgnoredDuringExecution: preferred}}
	}
}

func (a author) volumes() (volumes []corev1.Volume) {
	for _, name := range a.names(5, 2, "-") {
		var source corev1.VolumeSource
		switch a.IntN(3) {
		case 0:
			source.ConfigMap = &corev1.ConfigMapVolumeSource{LocalObjectReference: a.reference(), DefaultMode: new(int32(0o644))}
		case 1:
			source.Secret = &corev1.SecretVolumeSource{SecretName: a.reference().Name, DefaultMode: new(int32(0o644))}
		default:
			source.EmptyDir = &corev1.EmptyDirVolumeSource{}
		}
		volumes = append(volumes, corev1.Volume{Name: name, VolumeSource: source})
	}
	return volumes
}

func (a author) reference() corev1.LocalObjectReference {
	return corev1.LocalObjectReference{Name: a.name + "-" + a.phrase(1, "")}
}

func (a author) container(name string, settingsMax int, volumes []corev1.Volume) corev1.Container {
	registry := a.oneOf("docker.io", "ghcr.io", "quay.io", "registry.example.com")
	container := corev1.Container{
		Name: name, Image: registry + "/" + a.phrase(2, "/") + ":" + a.slots.digits(ofReplicaSet, hexDigits, 7),
		ImagePullPolicy: corev1.PullIfNotPresent, Env: a.settings(settingsMax), Resources: a.resources(),
		TerminationMessagePath: corev1.TerminationMessagePathDefault, TerminationMessagePolicy: corev1.TerminationMessageReadFile,
	}
	for _, flag := range a.names(settingsMax/3, 2, "-") {
		container.Args = append(container.Args, "--"+flag+"="+a.value())
	}
	for index, port := range a.names(3, 1, "") {
		number := 1024 + 3*a.Int32N(3000) + int32(index)
		container.Ports = append(container.Ports, corev1.ContainerPort{Name: port, ContainerPort: number, Protocol: corev1.ProtocolTCP})
	}
	for _, volume := range volumes {
		if a.chance(75) {
			path := a.oneOf("/etc/", "/var/lib/", "/opt/") + volume.Name
			container.VolumeMounts = append(container.VolumeMounts, corev1.VolumeMount{Name: volume.Name, MountPath: path, ReadOnly: a.chance(40)})
		}
	}
	if a.chance(60) {
		container.ReadinessProbe = a.probe()
		container.LivenessProbe = a.probe()
	}
	if a.chance(50) {
		container.SecurityContext = &corev1.SecurityContext{
			AllowPrivilegeEscalation: new(false), ReadOnlyRootFilesystem: new(a.chance(50)), Capabilities: &corev1.Capabilities{Drop: []corev1.Capability{"ALL"}},
		}
	}
	return container
}

func (a author) settings(most int) (settings []corev1.EnvVar) {
	for _, name := range a.names(most, 2+a.IntN(2), "_") {
		setting := corev1.EnvVar{Name: strings.ToUpper(name)}
		switch a.IntN(10) {
		case 0:
			field := a.oneOf("metadata.name", "metadata.namespace", "status.podIP", "spec.nodeName")
			setting.ValueFrom = &corev1.EnvVarSource{FieldRef: &corev1.ObjectFieldSelector{APIVersion: "v1", FieldPath: field}}
		case 1:
			setting.ValueFrom = &corev1.EnvVarSource{SecretKeyRef: &corev1.SecretKeySelector{LocalObjectReference: a.reference(), Key: a.phrase(2, "-")}}
		default:
			setting.Value = a.value()
		}
		settings = append(settings, setting)
	}
	return settings
}

func (a author) resources() (resources corev1.ResourceRequirements) {
	amounts := func(factor int64) corev1.ResourceList {
		return corev1.ResourceList{
			corev1.ResourceCPU:    *resource.NewMilliQuantity(factor*10*(1+a.Int64N(50)), resource.DecimalSI),
			corev1.ResourceMemory: *resource.NewQuantity(factor*(1+a.Int64N(16))<<25, resource.BinarySI),
		}
	}
	if a.chance(80) {
		resources.Requests = amounts(1)
		if a.chance(65) {
			resources.Limits = amounts(50)
		}
	}
	return resources
}

func (a author) probe() *corev1.Probe {
	request := corev1.HTTPGetAction{Path: "/" + a.phrase(1+a.IntN(2), "/"), Port: intstr.FromInt(8000 + a.IntN(100)), Scheme: corev1.URISchemeHTTP}
	return &corev1.Probe{
		ProbeHandler: corev1.ProbeHandler{HTTPGet: &request}, InitialDelaySeconds: 5 * a.Int32N(7),
		TimeoutSeconds: 1 + a.Int32N(5), PeriodSeconds: 5 + 5*a.Int32N(4), SuccessThreshold: 1, FailureThreshold: 3 + a.Int32N(4),
	}
}
