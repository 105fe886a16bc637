package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"
	core "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
)

// runMirror runs informers on ConfigMaps, in JSON and protobuf, and on widgets.example.com, each with
// and without a streaming list. It prints a JSON line with an informer's store whenever that changes.
func runMirror(ctx context.Context, config *rest.Config, space string) {
	for _, encoding := range []string{runtime.ContentTypeJSON, runtime.ContentTypeProtobuf} {
		own := rest.CopyConfig(config)
		own.ContentType, own.AcceptContentTypes = encoding, encoding
		api := core.NewForConfigOrDie(own).ConfigMaps(space)
		list := func(ctx context.Context, options metav1.ListOptions) (runtime.Object, error) {
			return api.List(ctx, options)
		}
		source := &cache.ListWatch{ListWithContextFunc: list, WatchFuncWithContext: api.Watch}
		go mirror(ctx, "configmaps", encoding+" streamed", source, &corev1.ConfigMap{})
		go mirror(ctx, "configmaps", encoding+" listed", unstreamed{source}, &corev1.ConfigMap{})
	}
	widgets := schema.GroupVersionResource{Group: "example.com", Version: "v1", Resource: "widgets"}
	api := dynamic.NewForConfigOrDie(config).Resource(widgets).Namespace(space)
	list := func(ctx context.Context, options metav1.ListOptions) (runtime.Object, error) {
		return api.List(ctx, options)
	}
	source := &cache.ListWatch{ListWithContextFunc: list, WatchFuncWithContext: api.Watch}
	go mirror(ctx, "widgets", "custom streamed", source, &unstructured.Unstructured{})
	mirror(ctx, "widgets", "custom listed", unstreamed{source}, &unstructured.Unstructured{})
}

func mirror(ctx context.Context, resource, name string, source cache.ListerWatcher, example runtime.Object) {
	informer := cache.NewSharedInformer(source, example, 0)
	go informer.RunWithContext(ctx)
	printed := ""
	for range time.Tick(100 * time.Millisecond) {
		objects := map[string][]any{}
		for _, item := range informer.GetStore().List() {
			var spec any
			if custom, ok := item.(*unstructured.Unstructured); ok {
				spec = custom.Object["spec"]
			}
			object := item.(metav1.Object)
			objects[object.GetName()] = []any{object.GetResourceVersion(), spec}
		}
		line, err := json.Marshal(map[string]any{"informer": name, "resource": resource, "objects": objects})
		if err != nil {
			log.Fatal(err)
		}
		if string(line) != printed {
			printed = string(line)
			fmt.Println(printed)
		}
	}
}
