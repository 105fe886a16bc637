package main

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
)

const (
	protobuf = "application/vnd.kubernetes.protobuf"
	accept   = protobuf + ",application/json"
)

// podHandler receives each change of a watch of pods.
type podHandler func(change watch.EventType, pod *core.Pod)

// follower is the source and the store of one client-go reflector, which decides when to list,
// resume and back off.
type follower struct {
	client *rest.RESTClient
	path   string
	seen   *mirror
	handle podHandler
	// Whether it has listed and its watch is open.
	isCurrent atomic.Bool
}

// follow watches a path at --server until ctx ends. Without a handler, it decodes only metadata.
func follow(ctx context.Context, client *http.Client, path string, handle podHandler) {
	followAt(ctx, client, *server, path, handle)
}

func followAt(ctx context.Context, client *http.Client, host, path string, handle podHandler) {
	codecs := metadataCodecs
	if handle != nil {
		codecs = scheme.Codecs.WithoutConversion()
	}
	f := &follower{client: readClient(client, host, codecs), path: path, seen: newMirror(path), handle: handle}
	options := cache.ReflectorOptions{Name: path}
	// Only volumes are watched within a namespace, and the kubelet gives those a longer timeout.
	if strings.HasPrefix(path, "/api/v1/namespaces/") {
		options.MinWatchTimeout = 30 * time.Minute
	}
	source := &cache.ListWatch{ListWithContextFunc: f.list, WatchFuncWithContext: f.watch}
	stats.wanted.Add(1)
	go func() {
		cache.NewReflectorWithOptions(source, nil, f, options).RunWithContext(ctx)
		f.setCurrent(false)
		mirrors.Delete(f.seen)
		stats.wanted.Add(-1)
	}()
}

// readClient lists and watches any path over the connection of client.
func readClient(client *http.Client, host string, codecs runtime.NegotiatedSerializer) *rest.RESTClient {
	content := rest.ContentConfig{
		ContentType: protobuf, AcceptContentTypes: accept, GroupVersion: &core.SchemeGroupVersion, NegotiatedSerializer: codecs,
	}
	counted := &http.Client{Transport: rejectionCounter{client.Transport}}
	return must(rest.RESTClientForConfigAndClient(&rest.Config{Host: host, QPS: -1, ContentConfig: content}, counted))
}

// rejectionCounter counts at the transport, because client-go retries a 429 without reporting it.
type rejectionCounter struct{ next http.RoundTripper }

func (c rejectionCounter) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := c.next.RoundTrip(request)
	if err == nil && response.StatusCode != http.StatusOK {
		verb := "list"
		if request.URL.Query().Has("watch") {
			verb = "watch"
		}
		failed(fmt.Sprint(verb, " ", response.StatusCode))
	}
	return response, err
}

func (f *follower) setCurrent(isCurrent bool) {
	switch {
	case f.isCurrent.Swap(isCurrent) == isCurrent:
	case isCurrent:
		stats.synced.Add(1)
	default:
		stats.synced.Add(-1)
	}
}

func (f *follower) request(options meta.ListOptions) *rest.Request {
	return f.client.Get().RequestURI(f.path).VersionedParams(&options, scheme.ParameterCodec)
}

func (f *follower) list(ctx context.Context, options meta.ListOptions) (runtime.Object, error) {
	return f.request(options).Do(ctx).Get()
}

func (f *follower) watch(ctx context.Context, options meta.ListOptions) (watch.Interface, error) {
	f.setCurrent(false)
	options.Watch = true
	events, err := f.request(options).Timeout(time.Duration(*options.TimeoutSeconds) * time.Second).Watch(ctx)
	if err != nil {
		return nil, err
	}
	// A streaming list becomes current in Replace.
	f.setCurrent(options.SendInitialEvents == nil)
	return openWatch{events, f}, nil
}

// openWatch tells its follower when the reflector stops it, which it does however a watch ends.
type openWatch struct {
	watch.Interface
	follower *follower
}

func (w openWatch) Stop() {
	w.follower.setCurrent(false)
	w.Interface.Stop()
}

func (f *follower) Add(object any) error    { return f.receive(watch.Added, object) }
func (f *follower) Update(object any) error { return f.receive(watch.Modified, object) }
func (f *follower) Delete(object any) error { return f.receive(watch.Deleted, object) }
func (f *follower) Resync() error           { return nil }

func (f *follower) Replace(objects []any, _ string) error {
	stats.lists.Add(1)
	f.seen.clear()
	for _, object := range objects {
		if err := f.Add(object); err != nil {
			return err
		}
	}
	f.setCurrent(true)
	return nil
}

func (f *follower) receive(change watch.EventType, object any) error {
	f.seen.apply(change, identify(object.(meta.Object)))
	if f.handle != nil {
		f.handle(change, object.(*core.Pod))
	}
	return nil
}
