package main

import (
	"context"
	"fmt"
	"log"
	"net"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	core "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
)

// runInformers starts whole informers, each with its own connection and its own first list. Half
// use a streaming list, as client-go does by default, and half a LIST, as it did before 1.35.
// It prints "all saw NAME" for every object, including those of the first list.
func runInformers(ctx context.Context, config *rest.Config, space string, size int) {
	herd := &tally{size: size, old: map[string]bool{}, seen: map[string]map[*member]bool{}}
	for n := range size {
		own := rest.CopyConfig(config)
		own.Dial = (&net.Dialer{}).DialContext
		api := core.NewForConfigOrDie(own).ConfigMaps(space)
		list := func(ctx context.Context, options metav1.ListOptions) (runtime.Object, error) {
			return api.List(ctx, options)
		}
		streamed := &cache.ListWatch{ListWithContextFunc: list, WatchFuncWithContext: api.Watch}
		var source cache.ListerWatcher = streamed
		if n%2 == 1 {
			source = unstreamed{streamed}
		}
		informer, store := cache.NewSharedInformer(source, &corev1.ConfigMap{}, 0), &member{herd}
		handler := cache.ResourceEventHandlerFuncs{AddFunc: func(object any) { _ = store.Add(object) }}
		if _, err := informer.AddEventHandler(handler); err != nil {
			log.Fatal(err)
		}
		go informer.RunWithContext(ctx)
	}
	fmt.Println("started")
	<-ctx.Done()
}
