// Pods as kube-apiserver stores them: protobuf, with managedFields.
//
// The fields are written by number, because importing and filling Kubernetes' types would make the
// driver slow to build and to run. Most defaults are left out, or no pod would fit in 2 KiB.

package main

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
)

const (
	// As in `name`.
	namespaces = 20
	// The pods of an application are neighbors in key order, and differ in identity and status.
	podsPerApplication = 30
	podsPerNode        = 40

	hexDigits  = "0123456789abcdef"
	nameDigits = "bcdfghjklmnpqrstvwxz2456789"

	controllerFields = `{"f:metadata":{"f:generateName":{},"f:labels":{".":{},"f:app":{},"f:pod-template-hash":{}},` +
		`"f:ownerReferences":{".":{},"k:{\"uid\":\"%s\"}":{}}},"f:spec":{"f:containers":{"k:{\"name\":\"%s\"}":{".":{},"f:env":{".":{}%s},` +
		`"f:image":{},"f:name":{},"f:resources":{".":{},"f:requests":{".":{},"f:cpu":{},"f:memory":{}}}}},"f:dnsPolicy":{},"f:restartPolicy":{}}}`
	conditionFields = `{".":{},"f:lastTransitionTime":{},"f:status":{},"f:type":{}}`
	kubeletFields   = `{"f:status":{"f:conditions":{"k:{\"type\":\"ContainersReady\"}":` + conditionFields +
		`,"k:{\"type\":\"Ready\"}":` + conditionFields + `},"f:containerStatuses":{},"f:hostIP":{},"f:phase":{},"f:podIP":{},"f:startTime":{}}}`
)

// application holds what the pods of one ReplicaSet share.
type application struct {
	name, hash, uid, image, digest string
	cpu, memory                    string
	variables                      [][2]string
	created                        int64
}

// podWriter encodes one pod at a time. It is not safe for concurrent use.
type podWriter struct {
	out    []byte
	source *rand.PCG
	// The mean number of environment variables, which sets the size.
	variables float64
}

// podValues returns pods of about --value-size bytes on average.
func podValues() func(int) []byte {
	w := &podWriter{source: rand.NewPCG(0, 0)}
	size := func(variables int) int { return len(w.encode(0, w.application(0, variables))) }
	least := size(0)
	if *valueSize < least {
		fatal(fmt.Errorf("--value-size is %d: a pod needs at least %d", *valueSize, least))
	}
	w.variables = float64(*valueSize-least) / float64(size(1)-least)
	return w.pod
}

func (w *podWriter) pod(index int) []byte {
	number := index/namespaces/podsPerApplication*namespaces + index%namespaces
	w.seed(number, 0)
	variables := int(w.variables*float64(w.below(2001))/1000 + 0.5)
	return w.encode(index, w.application(number, variables))
}

// seed makes the next draws depend only on a number, and on what it is the number of.
func (w *podWriter) seed(number int, kind uint64) {
	w.source.Seed(uint64(number), kind)
}

func (w *podWriter) below(limit int) int { return int(w.source.Uint64() % uint64(limit)) }

func (w *podWriter) word(digits string, length int) string {
	word := make([]byte, length)
	for i := range word {
		word[i] = digits[w.below(len(digits))]
	}
	return string(word)
}

func (w *podWriter) uid() string {
	it := w.word(hexDigits, 30)
	return it[:8] + "-" + it[8:12] + "-4" + it[12:15] + "-a" + it[15:18] + "-" + it[18:]
}

func (w *podWriter) application(number, variables int) application {
	w.seed(number, 1)
	app := application{name: w.word(nameDigits, 10), hash: w.word(nameDigits, 10), uid: w.uid(), digest: w.word(hexDigits, 64)}
	app.image = "registry.example/" + app.name + ":" + w.word(hexDigits, 7)
	app.cpu, app.memory = strconv.Itoa(100+50*w.below(18))+"m", strconv.Itoa(128+64*w.below(14))+"Mi"
	app.created = 1_750_000_000 + int64(w.below(10_000_000))
	for range variables {
		app.variables = append(app.variables, [2]string{"APP_" + w.word("ABCDEFGHIJKLMNOPRSTUVW", 8), w.word(nameDigits, 16)})
	}
	return app
}

func (w *podWriter) encode(index int, app application) []byte {
	w.seed(index, 2)
	created, node := app.created+int64(w.below(600)), w.below(max(*keys/podsPerNode, 1))
	w.out = append(make([]byte, 0, *valueSize*5/4), "k8s\x00"...)
	w.message(1, func() { w.text(1, "v1"); w.text(2, "Pod") })
	w.message(2, func() {
		w.message(1, func() { w.metadata(index, app, created) })
		w.message(2, func() { w.spec(app, node) })
		w.message(3, func() { w.status(app, node, created) })
	})
	return w.out
}

func (w *podWriter) metadata(index int, app application, created int64) {
	owner := app.name + "-" + app.hash
	w.text(1, owner+"-"+w.word(nameDigits, 5))
	w.text(2, owner+"-")
	w.text(3, fmt.Sprintf("ns-%02d", index%namespaces))
	w.text(5, w.uid())
	w.timestamp(8, created)
	w.pair(11, "app", app.name)
	w.pair(11, "pod-template-hash", app.hash)
	w.message(13, func() {
		w.text(1, "ReplicaSet")
		w.text(3, owner)
		w.text(4, app.uid)
		w.text(5, "apps/v1")
		w.number(6, 1)
	})
	var variables []byte
	for _, variable := range app.variables {
		variables = fmt.Appendf(variables, `,"k:{\"name\":\"%s\"}":{".":{},"f:name":{},"f:value":{}}`, variable[0])
	}
	w.managedFields("kube-controller-manager", created, fmt.Sprintf(controllerFields, app.uid, app.name, variables), "")
	w.managedFields("kubelet", time.Now().Unix(), kubeletFields, "status")
}

func (w *podWriter) managedFields(manager string, at int64, fields, subresource string) {
	w.message(17, func() {
		w.text(1, manager)
		w.text(2, "Update")
		w.text(3, "v1")
		w.timestamp(4, at)
		w.text(6, "FieldsV1")
		w.message(7, func() { w.text(1, fields) })
		w.text(8, subresource)
	})
}

func (w *podWriter) spec(app application, node int) {
	w.message(2, func() {
		w.text(1, app.name)
		w.text(2, app.image)
		for _, variable := range app.variables {
			w.pair(7, variable[0], variable[1])
		}
		w.message(8, func() {
			w.message(2, func() { w.text(1, "cpu"); w.message(2, func() { w.text(1, app.cpu) }) })
			w.message(2, func() { w.text(1, "memory"); w.message(2, func() { w.text(1, app.memory) }) })
		})
	})
	w.text(3, "Always")
	w.text(6, "ClusterFirst")
	w.text(10, "node-"+strconv.Itoa(node))
}

// status is that after a restart of the container, so every write of a pod differs.
func (w *podWriter) status(app application, node int, created int64) {
	now := time.Now().Unix()
	w.text(1, "Running")
	for _, condition := range []string{"Ready", "ContainersReady"} {
		w.message(2, func() { w.text(1, condition); w.text(2, "True"); w.timestamp(4, now) })
	}
	w.text(5, fmt.Sprintf("10.0.%d.%d", node>>8&255, node&255))
	w.text(6, fmt.Sprintf("100.%d.%d.%d", node>>8&255, node&255, 2+w.below(250)))
	w.timestamp(7, created)
	w.source.Seed(rand.Uint64(), rand.Uint64())
	w.message(8, func() {
		w.text(1, app.name)
		w.message(2, func() { w.message(2, func() { w.timestamp(1, now) }) })
		w.number(4, 1)
		w.number(5, uint64(w.below(10)))
		w.text(6, app.image)
		w.text(7, "registry.example/"+app.name+"@sha256:"+app.digest)
		w.text(8, "containerd://"+w.word(hexDigits, 64))
	})
	w.text(9, "Burstable")
}

func (w *podWriter) message(field protowire.Number, body func()) {
	w.out = protowire.AppendTag(w.out, field, protowire.BytesType)
	start := len(w.out)
	body()
	var length [10]byte
	w.out = slices.Insert(w.out, start, protowire.AppendVarint(length[:0], uint64(len(w.out)-start))...)
}

func (w *podWriter) text(field protowire.Number, text string) {
	w.out = protowire.AppendString(protowire.AppendTag(w.out, field, protowire.BytesType), text)
}

func (w *podWriter) number(field protowire.Number, number uint64) {
	w.out = protowire.AppendVarint(protowire.AppendTag(w.out, field, protowire.VarintType), number)
}

func (w *podWriter) pair(field protowire.Number, name, value string) {
	w.message(field, func() { w.text(1, name); w.text(2, value) })
}

func (w *podWriter) timestamp(field protowire.Number, seconds int64) {
	w.message(field, func() { w.number(1, uint64(seconds)) })
}
