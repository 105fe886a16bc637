package main

import (
	"crypto/tls"
	"fmt"
	"hash/maphash"
	"io"
	"iter"
	"net"
	"net/http"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"k8s.io/client-go/rest"
)

// Watches get this long to receive what a direct list has shown.
const catchUp = 3 * time.Second

// objectVersion is one version of one object, which is known by the hash of its UID.
type objectVersion struct{ uid, version uint64 }

// mirror holds the versions that one watch has received.
type mirror struct {
	sync.Mutex
	path     string
	versions map[uint64]uint64
}

var (
	seed    = maphash.MakeSeed()
	mirrors sync.Map
	// The firstReceipt of each objectVersion.
	receipts           sync.Map
	events, lostEvents atomic.Int64
)

// firstReceipt records when any watch first received a change, and the version before it. All
// watches must agree on that version, the direct ones too.
type firstReceipt struct {
	before uint64
	at     time.Time
}

// fields yields the length-delimited fields of a message that have this number.
func fields(message []byte, number protowire.Number) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for len(message) > 0 {
			found, kind, size := protowire.ConsumeField(message)
			must(0, protowire.ParseError(size))
			if found == number && kind == protowire.BytesType {
				value, _ := protowire.ConsumeBytes(message[protowire.SizeTag(found):])
				if !yield(value) {
					return
				}
			}
			message = message[size:]
		}
	}
}

func field(message []byte, number protowire.Number) []byte {
	for value := range fields(message, number) {
		return value
	}
	return nil
}

// identify reads metadata.uid and metadata.resourceVersion, and decodes nothing else.
func identify(object []byte) objectVersion {
	metadata := field(object, 1)
	return objectVersion{maphash.Bytes(seed, field(metadata, 5)), must(strconv.ParseUint(string(field(metadata, 6)), 10, 64))}
}

func newMirror(path string) *mirror {
	m := &mirror{path: path, versions: map[uint64]uint64{}}
	mirrors.Store(m, nil)
	return m
}

func (m *mirror) clear() {
	m.Lock()
	defer m.Unlock()
	clear(m.versions)
}

func (m *mirror) apply(eventType string, object []byte) {
	m.Lock()
	defer m.Unlock()
	events.Add(1)
	now := identify(object)
	before, known := m.versions[now.uid]
	inOrder := known == (eventType != "ADDED") && before < now.version
	if inOrder && known {
		stored, _ := receipts.LoadOrStore(now, firstReceipt{before, time.Now()})
		first := stored.(firstReceipt)
		inOrder = first.before == before
		stats.Lock()
		stats.delayMillis = append(stats.delayMillis, float64(time.Since(first.at).Microseconds())/1000)
		stats.Unlock()
	}
	if !inOrder && lostEvents.Add(1) <= 10 {
		fmt.Fprintln(os.Stderr, m.path, "received", eventType, "of version", now.version, "after", before)
	}
	if eventType == "DELETED" {
		delete(m.versions, now.uid)
	} else {
		m.versions[now.uid] = now.version
	}
}

// has reports whether the mirror holds these objects and no others, each at least as new.
func (m *mirror) has(objects []objectVersion) bool {
	m.Lock()
	defer m.Unlock()
	for _, object := range objects {
		if m.versions[object.uid] < object.version {
			return false
		}
	}
	return len(m.versions) == len(objects)
}

// followDirectly watches the resources that change at --direct, so that an event which every other
// watch loses is noticed too.
func followDirectly(ca tls.Certificate) *http.Client {
	admin := config(ca, "fleet", "fleet", "system:masters")
	admin.Dial = (&net.Dialer{}).DialContext
	client := must(rest.HTTPClientFor(admin))
	for _, path := range []string{"/api/v1/pods?", "/api/v1/nodes?", "/api/v1/services?", "/apis/discovery.k8s.io/v1/endpointslices?"} {
		followAt(background, client, *direct, path, nil)
	}
	return client
}

func listDirectly(client *http.Client, path string) (objects []objectVersion) {
	request := must(http.NewRequest("GET", *direct+path, nil))
	request.Header.Set("Accept", protobuf)
	response := must(client.Do(request))
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		must(0, fmt.Errorf("listing %s returned %s", path, response.Status))
	}
	for item := range fields(field(must(io.ReadAll(response.Body))[4:], 2), 2) {
		objects = append(objects, identify(item))
	}
	return objects
}

// verify prints how many events came out of sequence, and how many watches differ from a direct
// list. No object may be created or deleted meanwhile.
func verify(client *http.Client) {
	lists := map[string][]objectVersion{}
	var all []*mirror
	for key := range mirrors.Range {
		m := key.(*mirror)
		all = append(all, m)
		if _, listed := lists[m.path]; !listed {
			lists[m.path] = listDirectly(client, m.path)
		}
	}
	time.Sleep(catchUp)
	differing := 0
	for _, m := range all {
		if !m.has(lists[m.path]) {
			if differing++; differing <= 10 {
				fmt.Fprintln(os.Stderr, m.path, "differs from a direct list")
			}
		}
	}
	fmt.Printf("{\"watches\":%d,\"differing\":%d,\"events\":%d,\"lost_events\":%d}\n", len(all), differing, events.Load(), lostEvents.Load())
}
