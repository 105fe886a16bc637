package main

// With --endpoints, the caller runs the replicas and injects the faults. It writes one line to
// standard input for each fault, and closes it when every replica is healthy again.

import (
	"bufio"
	"context"
	"math/rand"
	"os"
	"strings"
	"time"
)

func (b *bench) replicas() []string { return strings.Split(b.o.endpoints, ",") }

// connectReplicas attaches the recorder to the first replica. The returned function disconnects.
func (b *bench) connectReplicas() func() {
	b.endpoint = b.replicas()[0]
	return b.connectClients()
}

// followCaller compacts until standard input ends. etcd's own compaction loop would discard history
// that the recorder has not read while its replica is down.
func (b *bench) followCaller(ctx context.Context) faultReport {
	faults := make(chan int)
	go func() {
		count := 0
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			count++
		}
		faults <- count
	}()
	compactor, err := b.trafficSet.NewClient([]string{b.endpoint})
	must(err)
	defer compactor.Close()
	probe, err := plainClient(b.endpoint)
	must(err)
	defer probe.Close()
	ticks, compacted := time.Tick(b.o.compaction), int64(1)
	for {
		select {
		case count := <-faults:
			return faultReport{kills: count}
		case <-ticks:
		}
		if revision := b.rec.lastRev() - rand.Int63n(10); revision > compacted {
			request, cancel := context.WithTimeout(ctx, b.o.opTimeout)
			// Each compaction that fails doubles the validator's search, so skip them in an outage.
			if _, err := probe.Get(request, "probe"); err == nil {
				compacted = revision
				// The client records errors for the validators.
				_, _ = compactor.Compact(request, revision)
			}
			cancel()
		}
	}
}
