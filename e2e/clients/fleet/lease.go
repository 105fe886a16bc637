package main

import (
	"context"
	"fmt"
	"net/http"
	"time"

	coordination "k8s.io/api/coordination/v1"
	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	leaseclient "k8s.io/client-go/kubernetes/typed/coordination/v1"
	"k8s.io/client-go/rest"
	"k8s.io/component-helpers/apimachinery/lease"
	"k8s.io/utils/clock"
)

// The kubelet's defaults.
const (
	leaseSeconds     = 40
	renewInterval    = 10 * time.Second
	heartbeatTimeout = 10 * time.Second
)

// renewLease runs the kubelet's own Lease controller, over the kubelet's connection.
func (n *node) renewLease(kubelet *rest.Config, owner *core.Node) {
	heartbeat := rest.CopyConfig(kubelet)
	heartbeat.QPS = -1
	client := must(leaseclient.NewForConfigAndClient(heartbeat, &http.Client{Transport: n.http.Transport, Timeout: heartbeatTimeout}))
	setOwner := func(object *coordination.Lease) error {
		object.OwnerReferences = []meta.OwnerReference{{APIVersion: "v1", Kind: "Node", Name: n.name, UID: owner.UID}}
		return nil
	}
	clients := leaseClientset{CoordinationV1Interface: client}
	lease.NewController(clock.RealClock{}, clients, n.name, leaseSeconds, nil, renewInterval, n.name, core.NamespaceNodeLease, setOwner).Run(background)
}

// leaseClientset has only the client that the controller uses.
type leaseClientset struct {
	kubernetes.Interface
	leaseclient.CoordinationV1Interface
}

func (c leaseClientset) CoordinationV1() leaseclient.CoordinationV1Interface { return c }

func (c leaseClientset) Leases(namespace string) leaseclient.LeaseInterface {
	return measuredLeases{c.CoordinationV1Interface.Leases(namespace)}
}

// measuredLeases times updates and counts failures.
type measuredLeases struct{ leaseclient.LeaseInterface }

func (l measuredLeases) Get(ctx context.Context, name string, options meta.GetOptions) (*coordination.Lease, error) {
	return countFailure(l.LeaseInterface.Get(ctx, name, options))
}

func (l measuredLeases) Create(ctx context.Context, object *coordination.Lease, options meta.CreateOptions) (*coordination.Lease, error) {
	return countFailure(l.LeaseInterface.Create(ctx, object, options))
}

func (l measuredLeases) Update(ctx context.Context, object *coordination.Lease, options meta.UpdateOptions) (*coordination.Lease, error) {
	began := time.Now()
	updated, err := l.LeaseInterface.Update(ctx, object, options)
	millis := float64(time.Since(began).Microseconds()) / 1000
	stats.Lock()
	stats.leaseMillis = append(stats.leaseMillis, millis)
	stats.Unlock()
	return countFailure(updated, err)
}

func countFailure(object *coordination.Lease, err error) (*coordination.Lease, error) {
	if err != nil && !errors.IsNotFound(err) {
		failed(fmt.Sprint("lease ", errors.ReasonForError(err)))
	}
	return object, err
}
