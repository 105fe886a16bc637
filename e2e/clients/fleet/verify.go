package main

import (
	"crypto/tls"
	"fmt"
	"hash/maphash"
	"net"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/rest"
)

// Watches get this long to receive what a direct list has shown.
const catchUp = 3 * time.Second

// There are two paths for each node, and a consistent list can wait 100 ms for the apiserver's cache.
const concurrentLists = 64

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

func identify(object meta.Object) objectVersion {
	return objectVersion{maphash.String(seed, string(object.GetUID())), must(strconv.ParseUint(object.GetResourceVersion(), 10, 64))}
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

func (m *mirror) apply(eventType watch.EventType, now objectVersion) {
	m.Lock()
	defer m.Unlock()
	events.Add(1)
	before, known := m.versions[now.uid]
	inOrder := known == (eventType != watch.Added) && before < now.version
	if inOrder && known {
		// All but one of the watches find the receipt.
		stored, found := receipts.Load(now)
		if !found {
			stored, _ = receipts.LoadOrStore(now, firstReceipt{before, time.Now()})
		}
		first := stored.(firstReceipt)
		inOrder = first.before == before
		millis := float64(time.Since(first.at).Microseconds()) / 1000
		stats.Lock()
		stats.delayMillisMax = max(stats.delayMillisMax, millis)
		stats.Unlock()
	}
	if !inOrder && lostEvents.Add(1) <= 10 {
		fmt.Fprintln(os.Stderr, m.path, "received", eventType, "of version", now.version, "after", before)
	}
	if eventType == watch.Deleted {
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
func followDirectly(ca tls.Certificate) *rest.RESTClient {
	admin := config(ca, "fleet", "fleet", "system:masters")
	admin.Dial = (&net.Dialer{}).DialContext
	client := must(rest.HTTPClientFor(admin))
	for _, path := range []string{"/api/v1/pods", "/api/v1/nodes", "/api/v1/services", "/apis/discovery.k8s.io/v1/endpointslices"} {
		followAt(background, client, *direct, path, nil)
	}
	return readClient(client, *direct, metadataCodecs)
}

func listDirectly(client *rest.RESTClient, path string) (objects []objectVersion) {
	list := must(client.Get().RequestURI(path).Do(background).Get()).(*meta.PartialObjectMetadataList)
	for i := range list.Items {
		objects = append(objects, identify(&list.Items[i]))
	}
	return objects
}

// verify prints how many events came out of sequence, and how many watches differ from a direct
// list. No object may be created or deleted meanwhile.
func verify(client *rest.RESTClient) {
	lists := map[string]*[]objectVersion{}
	var all []*mirror
	var listing sync.WaitGroup
	slots := make(chan struct{}, concurrentLists)
	for key := range mirrors.Range {
		m := key.(*mirror)
		all = append(all, m)
		if lists[m.path] != nil {
			continue
		}
		list := new([]objectVersion)
		lists[m.path] = list
		slots <- struct{}{}
		listing.Add(1)
		go func() {
			defer listing.Done()
			*list = listDirectly(client, m.path)
			<-slots
		}()
	}
	listing.Wait()
	time.Sleep(catchUp)
	differing := 0
	for _, m := range all {
		if !m.has(*lists[m.path]) {
			if differing++; differing <= 10 {
				fmt.Fprintln(os.Stderr, m.path, "differs from a direct list")
			}
		}
	}
	fmt.Printf("{\"watches\":%d,\"differing\":%d,\"events\":%d,\"lost_events\":%d}\n", len(all), differing, events.Load(), lostEvents.Load())
}
