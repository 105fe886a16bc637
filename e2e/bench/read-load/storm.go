package main

import (
	"context"
	"io"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"
)

const (
	leasesPath    = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
	probeInterval = 100 * time.Millisecond
)

// minute is what happened during one minute of a storm.
type minute struct {
	lists, rejectedLists     int
	leases, gets             []time.Duration
	failedLeases, failedGets int
	peakBytes                float64
}

type timeline struct {
	mu      sync.Mutex
	began   time.Time
	minutes []minute
}

// record changes the minute that at falls into. What ends after the storm counts for its last minute.
func (t *timeline) record(at time.Time, change func(*minute)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	change(&t.minutes[min(int(at.Sub(t.began).Minutes()), len(t.minutes)-1)])
}

// storm floods --path while a node renews its lease and a bystander reads one pod.
func storm() {
	if *nodePair == "" || *pid == 0 {
		fail("storm needs --node and the apiserver's --pid")
	}
	readers, kubelet, bystander := pool(*conns), connect(*nodePair), connect(*admin)
	if code := send(kubelet, "POST", *server+leasesPath, jsonType, `{"metadata":{"name":"node-0"}}`); code != 201 && code != 409 {
		fail("creating the lease returned", code)
	}
	send(bystander, "GET", *server+podPath(0), "", "")
	t := timeline{began: time.Now(), minutes: make([]minute, (runLength()+time.Minute-1)/time.Minute)}
	ctx, cancel := context.WithTimeout(context.Background(), runLength())
	defer cancel()

	var tasks []func()
	every := func(action func(began time.Time)) {
		tasks = append(tasks, func() {
			for ; ctx.Err() == nil; time.Sleep(probeInterval) {
				action(time.Now())
			}
		})
	}
	every(func(began time.Time) {
		patch := `{"spec":{"renewTime":"` + began.UTC().Format("2006-01-02T15:04:05.000000Z") + `"}}`
		code := send(kubelet, "PATCH", *server+leasesPath+"/node-0", mergePatch, patch)
		t.record(began, func(m *minute) { observe(&m.leases, &m.failedLeases, code, began) })
	})
	every(func(began time.Time) {
		code := send(bystander, "GET", *server+podPath(0), "", "")
		t.record(began, func(m *minute) { observe(&m.gets, &m.failedGets, code, began) })
	})
	every(func(now time.Time) {
		t.record(now, func(m *minute) { m.peakBytes = max(m.peakBytes, residentBytes()) })
	})
	for i := range *clients {
		tasks = append(tasks, func() { flood(ctx, readers[i%len(readers)], &t) })
	}
	parallel(len(tasks), func(i int) { tasks[i]() })

	for i, m := range t.minutes {
		out := row{
			"minute": i + 1, "lists": m.lists, "lists_rejected": m.rejectedLists,
			"lease_p50_ms": percentileMs(m.leases, 50), "lease_p99_ms": percentileMs(m.leases, 99),
			"bystander_p99_ms": percentileMs(m.gets, 99), "errors": m.failedLeases + m.failedGets,
			"peak_mib": round(m.peakBytes / (1 << 20)),
		}
		if *recovery && i == len(t.minutes)-1 {
			out["recovery_s"] = round(recoveryTime(readers[0], t.began.Add(runLength())).Seconds())
		}
		out.print()
	}
}

func observe(times *[]time.Duration, failed *int, code int, began time.Time) {
	*times = append(*times, time.Since(began))
	if code != http.StatusOK {
		*failed++
	}
}

// flood lists in a loop, and waits as client-go does when it is told to.
func flood(ctx context.Context, c *http.Client, t *timeline) {
	for ctx.Err() == nil {
		wait := 1
		if resp, err := open(ctx, c, *server+*path); err == nil {
			_, err = io.Copy(io.Discard, resp.Body)
			resp.Body.Close()
			if err == nil && resp.StatusCode == http.StatusOK {
				t.record(time.Now(), func(m *minute) { m.lists++ })
				continue
			}
			if resp.StatusCode == http.StatusTooManyRequests {
				t.record(time.Now(), func(m *minute) { m.rejectedLists++ })
				wait, _ = strconv.Atoi(resp.Header.Get("Retry-After"))
			}
		}
		select {
		case <-ctx.Done():
		case <-time.After(time.Duration(max(wait, 1)) * time.Second):
		}
	}
}

// recoveryTime lists for 15 seconds after a storm. It returns how long after the storm's end the
// first list finished that took at most a quarter longer than the median of the last five.
func recoveryTime(c *http.Client, end time.Time) time.Duration {
	var took, finished []time.Duration
	for time.Since(end) < 15*time.Second || len(took) < 5 {
		began := time.Now()
		if _, ok := read(c, *server+*path); ok {
			took, finished = append(took, time.Since(began)), append(finished, time.Since(end))
		} else if time.Since(end) > 2*time.Minute {
			fail("lists still fail two minutes after the storm")
		}
	}
	normal := slices.Sorted(slices.Values(took[len(took)-5:]))[2]
	return finished[slices.IndexFunc(took, func(d time.Duration) bool { return d <= normal+normal/4 })]
}
