// Command herd is many of client-go's reflectors on the ConfigMaps of one namespace, each with a
// connection of its own, as the agents of a cluster's nodes are. They share one first list and keep
// no objects, so that thousands fit on a small machine; from there on each does what client-go does.
//
// It says "all saw NAME" when each has seen an object that was made after the first list, and
// "lists again" whenever one does; client-go's log says why. "all reached VERSION" is the oldest
// resource version from which one would resume.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"math"
	"net"
	"strconv"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	core "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/clientcmd"
)

// Who has seen which of the new objects.
type tally struct {
	sync.Mutex
	size int
	old  map[string]bool
	seen map[string]map[*member]bool
}

// One reflector's store.
type member struct{ herd *tally }

func (m *member) Add(object any) error {
	herd, name := m.herd, object.(*corev1.ConfigMap).Name
	herd.Lock()
	defer herd.Unlock()
	if herd.old[name] {
		return nil
	}
	if herd.seen[name] == nil {
		herd.seen[name] = map[*member]bool{}
	}
	herd.seen[name][m] = true
	if len(herd.seen[name]) == herd.size {
		herd.old[name] = true
		fmt.Println("all saw", name)
	}
	return nil
}

func (m *member) Replace(objects []any, _ string) error {
	for _, object := range objects {
		_ = m.Add(object)
	}
	return nil
}

func (*member) Update(any) error { return nil }
func (*member) Delete(any) error { return nil }
func (*member) Resync() error    { return nil }

// A source whose lists are lists, so that the first can be spared.
type unstreamed struct{ *cache.ListWatch }

func (unstreamed) IsWatchListSemanticsUnSupported() bool { return true }

func source(config *rest.Config, space string, first metav1.ListMeta) unstreamed {
	own := rest.CopyConfig(config)
	// Clients with a dialer of their own share no transport.
	own.Dial = (&net.Dialer{}).DialContext
	api := core.NewForConfigOrDie(own).ConfigMaps(space)
	begun := false
	list := func(ctx context.Context, options metav1.ListOptions) (runtime.Object, error) {
		if !begun {
			begun = true
			return &corev1.ConfigMapList{ListMeta: first}, nil
		}
		fmt.Println("lists again")
		return api.List(ctx, options)
	}
	return unstreamed{&cache.ListWatch{ListWithContextFunc: list, WatchFuncWithContext: api.Watch}}
}

func main() {
	kubeconfig := flag.String("kubeconfig", "", "file")
	space := flag.String("namespace", "default", "namespace to look at")
	size := flag.Int("size", 100, "reflectors")
	informers := flag.Bool("informers", false, "run whole informers that each list for themselves")
	mirrors := flag.Bool("mirror", false, "run one informer of each kind, and print their stores")
	flag.Parse()
	config, err := clientcmd.BuildConfigFromFlags("", *kubeconfig)
	if err != nil {
		log.Fatal(err)
	}
	ctx := context.Background()
	if *mirrors {
		runMirror(ctx, config, *space)
		return
	}
	if *informers {
		runInformers(ctx, config, *space, *size)
		return
	}
	first, err := core.NewForConfigOrDie(config).ConfigMaps(*space).List(ctx, metav1.ListOptions{})
	if err != nil {
		log.Fatal(err)
	}
	herd := &tally{size: *size, old: map[string]bool{}, seen: map[string]map[*member]bool{}}
	for _, object := range first.Items {
		herd.old[object.Name] = true
	}
	reflectors := make([]*cache.Reflector, *size)
	for n := range reflectors {
		from := source(config, *space, first.ListMeta)
		reflectors[n] = cache.NewReflector(from, &corev1.ConfigMap{}, &member{herd}, 0)
		go reflectors[n].RunWithContext(ctx)
	}
	fmt.Println("started")
	printProgress(reflectors)
}

func printProgress(reflectors []*cache.Reflector) {
	var printed uint64
	for range time.Tick(500 * time.Millisecond) {
		oldest := uint64(math.MaxUint64)
		for _, reflector := range reflectors {
			// Zero before its first list.
			version, _ := strconv.ParseUint(reflector.LastSyncResourceVersion(), 10, 64)
			oldest = min(oldest, version)
		}
		if oldest != printed {
			printed = oldest
			fmt.Println("all reached", oldest)
		}
	}
}
