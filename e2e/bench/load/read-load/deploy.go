package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"strings"

	corev1 "k8s.io/api/core/v1"
)

// deploy has the controller manager of a real cluster make the pods that the scripted source makes up.
// It stands in for the scheduler and the kubelets, and prints the pods as a JSON list.
func deploy() {
	c, cluster := connect(*admin), scriptedCluster()
	write := func(method, path, contentType, body string) {
		if code := send(c, method, *server+path, contentType, body); code/100 != 2 {
			fail(method, path, "returned", code, "for", body)
		}
	}
	named := func(name string) string { return fmt.Sprintf(`{"metadata":{"name":%q}}`, name) }
	for i := range cluster.Pods {
		pod := cluster.Pod(i, 0)
		if i == 0 || pod.Namespace() != cluster.Pod(i-1, 0).Namespace() {
			write("POST", "/api/v1/namespaces", jsonType, named(pod.Namespace()))
		}
		if pod.Replica == 0 {
			write("POST", "/api/v1/namespaces/"+pod.Namespace()+"/serviceaccounts", jsonType, named(pod.Workload()))
			write("POST", "/apis/apps/v1/namespaces/"+pod.Namespace()+"/deployments", jsonType, pod.Deployment())
		}
	}
	var made corev1.PodList
	await("the controller manager's pods", func() bool { return hasPods(c, cluster.Pods) })
	if err := json.Unmarshal(listPods(c, ""), &made); err != nil {
		fail("cannot read the list of pods:", err)
	}
	// Both are in the order of their keys, so each pod meets one of its own workload.
	inTurns(cluster.Pods, 8, func(i int) {
		pod, model := made.Items[i], cluster.Pod(i, 0)
		path := "/api/v1/namespaces/" + pod.Namespace + "/pods/" + pod.Name
		write("POST", path+"/binding", jsonType, fmt.Sprintf(`{"metadata":{"name":%q},"target":{"name":%q}}`, pod.Name, model.Node()))
		// The apiserver has appended this volume.
		tokenVolume := pod.Spec.Volumes[len(pod.Spec.Volumes)-1].Name
		for manager, patch := range model.StatusPatches() {
			write("PATCH", path+"/status?fieldManager="+manager, mergePatch, strings.ReplaceAll(patch, model.TokenVolume(), tokenVolume))
		}
	})
	os.Stdout.Write(listPods(c, ""))
}

func listPods(c *http.Client, query string) []byte {
	body, ok := readBody(c, *server+"/api/v1/pods"+query)
	if !ok {
		fail("cannot list the pods:", string(body))
	}
	return body
}

func hasPods(c *http.Client, count int) bool {
	var page corev1.PodList
	if err := json.Unmarshal(listPods(c, "?limit=1"), &page); err != nil {
		fail("cannot read the list of pods:", err)
	}
	if page.RemainingItemCount != nil {
		count -= int(*page.RemainingItemCount)
	}
	return len(page.Items) == count
}
