package workloads

import (
	"fmt"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// status is as a kubelet with containerd reports it.
func (s *shape) status(spec *corev1.PodSpec, stage Stage) corev1.PodStatus {
	phases := [stages]corev1.PodPhase{corev1.PodPending, corev1.PodPending, corev1.PodRunning, corev1.PodSucceeded}
	status := corev1.PodStatus{Phase: phases[stage], QOSClass: corev1.PodQOSBestEffort}
	hasRequests := func(container corev1.Container) bool { return container.Resources.Requests != nil }
	if slices.ContainsFunc(slices.Concat(spec.InitContainers, spec.Containers), hasRequests) {
		status.QOSClass = corev1.PodQOSBurstable
	}
	if stage == Pending {
		return status
	}
	status.ObservedGeneration, status.StartTime = 1, &s.scheduled
	status.HostIP, status.HostIPs = s.hostIP, []corev1.HostIP{{IP: s.hostIP}}
	if stage >= Running {
		status.PodIP, status.PodIPs = s.podIP, []corev1.PodIP{{IP: s.podIP}}
	}
	status.Conditions = s.conditions(spec, stage)
	for _, container := range spec.InitContainers {
		status.InitContainerStatuses = append(status.InitContainerStatuses, s.containerStatus(container, stage, true))
	}
	for _, container := range spec.Containers {
		status.ContainerStatuses = append(status.ContainerStatuses, s.containerStatus(container, stage, false))
	}
	return status
}

func (s *shape) conditions(spec *corev1.PodSpec, stage Stage) []corev1.PodCondition {
	condition := func(kind corev1.PodConditionType, since metav1.Time) corev1.PodCondition {
		return corev1.PodCondition{Type: kind, ObservedGeneration: 1, Status: corev1.ConditionTrue, LastTransitionTime: since}
	}
	changing := func(kind corev1.PodConditionType, since metav1.Time) corev1.PodCondition {
		current := condition(kind, since)
		switch stage {
		case Starting:
			current.Status, current.LastTransitionTime, current.Reason = corev1.ConditionFalse, s.scheduled, "ContainersNotReady"
			current.Message = fmt.Sprintf("containers with unready status: [%s]", spec.Containers[0].Name)
		case Deleted:
			current.Status, current.LastTransitionTime, current.Reason = corev1.ConditionFalse, s.deleted, "PodCompleted"
		}
		return current
	}
	return []corev1.PodCondition{
		changing(corev1.PodReadyToStartContainers, s.initialized), condition(corev1.PodInitialized, s.scheduled),
		changing(corev1.PodReady, s.ready), changing(corev1.ContainersReady, s.ready), condition(corev1.PodScheduled, s.created),
	}
}

func (s *shape) containerStatus(container corev1.Container, stage Stage, isInit bool) corev1.ContainerStatus {
	status := corev1.ContainerStatus{Name: container.Name, Image: container.Image, Ready: stage == Running, Started: new(stage == Running && !isInit)}
	for _, mount := range container.VolumeMounts {
		mounted := corev1.VolumeMountStatus{Name: mount.Name, MountPath: mount.MountPath, ReadOnly: mount.ReadOnly}
		if mount.ReadOnly {
			mounted.RecursiveReadOnly = new(corev1.RecursiveReadOnlyDisabled)
		}
		status.VolumeMounts = append(status.VolumeMounts, mounted)
	}
	if stage == Starting {
		status.State.Waiting = &corev1.ContainerStateWaiting{Reason: "ContainerCreating"}
		return status
	}
	repository, _, _ := strings.Cut(container.Image, ":")
	status.ImageID = repository + "@sha256:" + s.imageIDs[container.Name]
	status.ContainerID = "containerd://" + s.containerIDs[container.Name]
	status.AllocatedResources, status.Resources = container.Resources.Requests, &container.Resources
	status.User = &corev1.ContainerUser{Linux: &corev1.LinuxContainerUser{SupplementalGroups: []int64{0}}}
	switch {
	case isInit:
		status.State.Terminated = &corev1.ContainerStateTerminated{Reason: "Completed", StartedAt: s.initialized, FinishedAt: s.started, ContainerID: status.ContainerID}
	case stage == Deleted:
		status.State.Terminated = &corev1.ContainerStateTerminated{Reason: "Completed", StartedAt: s.started, FinishedAt: s.deleted, ContainerID: status.ContainerID}
	default:
		status.State.Running = &corev1.ContainerStateRunning{StartedAt: s.started}
	}
	return status
}

// kubeletStatus leaves out what the apiserver has set.
func kubeletStatus(status corev1.PodStatus) corev1.PodStatus {
	status.QOSClass = ""
	return status
}
