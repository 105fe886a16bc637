// The shape `sustain`: updates that outlast a restart of the store, with a model of what it must hold.

package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"flag"
	"fmt"
	"hash/maphash"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var compactEvery = flag.Duration("compact-every", 5*time.Minute, "sustain: compact to the revision of this long ago, as kube-apiserver does")

var hashSeed = maphash.MakeSeed()

// version is the last acknowledged write of a key.
type version struct {
	revision int64
	hash     uint64
}

func newVersion(key string, value []byte, revision int64) version {
	var hash maphash.Hash
	hash.SetSeed(hashSeed)
	hash.Write(binary.BigEndian.AppendUint64([]byte(key), uint64(revision)))
	hash.Write(value)
	return version{revision, hash.Sum64()}
}

// tally holds the outcomes since the last report.
type tally struct {
	since      time.Time
	latencies  []uint32
	errors     int
	firstError string
}

type sustained struct {
	connections []*clientv3.Client
	values      map[string]any
	// Each caller writes only the keys whose index is its own number, modulo the number of callers.
	model    []version
	watched  []atomic.Int64
	callers  sync.WaitGroup
	stopping atomic.Bool

	compacting sync.Mutex
	// The revision at the last compaction, to which the next one compacts.
	compactTo int64

	mutex sync.Mutex
	tally tally
}

// sustain fills an empty store, and then answers each command on stdin with one JSON line.
func sustain(connections []*clientv3.Client) {
	if *keys < *clients {
		fatal(fmt.Errorf("--keys is %d: give at least one for each of the %d clients", *keys, *clients))
	}
	s := &sustained{connections: connections, model: make([]version, *keys), watched: make([]atomic.Int64, *watchers)}
	s.values = describeValues()
	s.fill()
	filled := s.newestRevision()
	for i := range s.watched {
		s.watched[i].Store(filled)
		go follow(connections[i%len(connections)], &s.watched[i])
	}
	s.compactTo = filled
	go func() {
		for range time.Tick(*compactEvery) {
			s.compact()
		}
	}()
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); {
		if err := json.NewEncoder(os.Stdout).Encode(s.execute(commands.Text())); err != nil {
			fatal(err)
		}
	}
}

func (s *sustained) execute(line string) map[string]any {
	command, argument, _ := strings.Cut(line, " ")
	perSecond, err := strconv.ParseUint(argument, 10, 32)
	switch {
	case command == "rate" && err == nil:
		s.stop()
		defer s.start(float64(perSecond))
	case line == "values":
		return map[string]any{"values": s.values}
	case line == "compact":
		s.compact()
	case line == "verify":
		s.stop()
		return s.verify()
	case line != "report":
		fatal(fmt.Errorf("unknown command %q: use `rate N`, `report`, `values`, `compact` or `verify`", line))
	}
	return s.report()
}

func (s *sustained) fill() {
	const fillers, perTransaction = 16, 100
	s.tally.since = time.Now()
	for filler := range fillers {
		s.callers.Go(func() {
			nextValue := newValues()
			for first := filler * perTransaction; first < *keys; first += fillers * perTransaction {
				var puts []clientv3.Op
				for i := first; i < min(first+perTransaction, *keys); i++ {
					puts = append(puts, clientv3.OpPut(name(i), string(nextValue(i))))
				}
				response, err := s.connections[0].Txn(context.Background()).Then(puts...).Commit()
				if err != nil {
					fatal(fmt.Errorf("filling: %w", err))
				}
				for i, put := range puts {
					s.model[first+i] = newVersion(name(first+i), put.ValueBytes(), response.Header.Revision)
				}
			}
		})
	}
	s.callers.Wait()
}

// start updates random keys on a fixed schedule, or with a rate of 0 as fast as the callers can.
func (s *sustained) start(perSecond float64) {
	began := time.Now()
	var tickets atomic.Int64
	s.stopping.Store(false)
	for caller := range *clients {
		s.callers.Go(func() {
			nextValue := newValues()
			for !s.stopping.Load() {
				due := time.Now()
				if perSecond > 0 {
					due = began.Add(time.Duration(float64(tickets.Add(1)) / perSecond * float64(time.Second)))
					time.Sleep(time.Until(due))
				}
				index := caller + *clients*rand.IntN(*keys / *clients)
				s.update(s.connections[caller%len(s.connections)], index, nextValue(index))
				s.mutex.Lock()
				s.tally.latencies = append(s.tally.latencies, uint32(time.Since(due).Microseconds()))
				s.mutex.Unlock()
			}
		})
	}
}

func (s *sustained) stop() {
	s.stopping.Store(true)
	s.callers.Wait()
}

// update repeats one write until its outcome is known.
func (s *sustained) update(client *clientv3.Client, index int, value []byte) {
	key, known := name(index), s.model[index].revision
	for began := time.Now(); time.Since(began) < 15*time.Minute; time.Sleep(time.Second) {
		ctx, cancel := context.WithTimeout(context.Background(), *timeout)
		response, err := client.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", known)).
			Then(clientv3.OpPut(key, string(value))).Else(clientv3.OpGet(key)).Commit()
		cancel()
		if err != nil {
			s.countError(err)
			continue
		}
		revision := response.Header.Revision
		if !response.Succeeded {
			// Only an earlier attempt of this write can have changed the key.
			stored := response.Responses[0].GetResponseRange().Kvs
			if len(stored) == 0 || !bytes.Equal(stored[0].Value, value) {
				fatal(fmt.Errorf("the store has lost revision %d of %s", known, key))
			}
			revision = stored[0].ModRevision
		}
		s.model[index] = newVersion(key, value, revision)
		return
	}
	fatal(fmt.Errorf("the store keeps refusing a write of %s: %v", key, s.report()["first_error"]))
}

func (s *sustained) countError(err error) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.tally.errors++
	if s.tally.firstError == "" {
		s.tally.firstError = err.Error()
	}
}

// follow fails unless it sees every revision after `seen`, in order.
func follow(client *clientv3.Client, seen *atomic.Int64) {
	options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(seen.Load() + 1)}
	for response := range client.Watch(context.Background(), *prefix, options...) {
		if err := response.Err(); err != nil && client.Ctx().Err() == nil {
			fatal(fmt.Errorf("watching: %w", err))
		}
		for _, event := range response.Events {
			if expected := seen.Add(1); event.Kv.ModRevision != expected {
				fatal(fmt.Errorf("a watch got revision %d instead of %d", event.Kv.ModRevision, expected))
			}
		}
	}
}

func (s *sustained) compact() {
	s.compacting.Lock()
	defer s.compacting.Unlock()
	response, err := s.connections[0].Get(context.Background(), *prefix)
	// A revision can be compacted only once.
	if err == nil && response.Header.Revision > s.compactTo {
		_, err = s.connections[0].Compact(context.Background(), s.compactTo)
		s.compactTo = response.Header.Revision
	}
	if err != nil {
		s.countError(fmt.Errorf("compacting: %w", err))
	}
}

func (s *sustained) newestRevision() int64 {
	var newest int64
	for _, version := range s.model {
		newest = max(newest, version.revision)
	}
	return newest
}

func (s *sustained) report() map[string]any {
	s.mutex.Lock()
	past := s.tally
	s.tally = tally{since: time.Now()}
	s.mutex.Unlock()
	elapsed := time.Since(past.since).Seconds()
	slices.Sort(past.latencies)
	return map[string]any{
		"seconds": int(elapsed + 0.5), "writes": len(past.latencies), "rate": int(float64(len(past.latencies))/elapsed + 0.5),
		"p50_ms": pct(past.latencies, 0.5), "p99_ms": pct(past.latencies, 0.99), "max_ms": pct(past.latencies, 1),
		"errors": past.errors, "first_error": past.firstError,
	}
}

// verify hashes every key with its value and revision. The hashes are summed, so their order does not matter.
func (s *sustained) verify() map[string]any {
	row := s.report()
	var expected, found uint64
	for _, version := range s.model {
		expected += version.hash
	}
	count, end := 0, clientv3.GetPrefixRangeEnd(*prefix)
	for start, hasMore := *prefix, true; hasMore; {
		page, err := s.connections[0].Get(context.Background(), start, clientv3.WithRange(end), clientv3.WithLimit(2000))
		if err != nil {
			fatal(fmt.Errorf("listing: %w", err))
		}
		for _, stored := range page.Kvs {
			found += newVersion(string(stored.Key), stored.Value, stored.ModRevision).hash
			start = string(stored.Key) + "\x00"
		}
		count += len(page.Kvs)
		hasMore = page.More
	}
	if found != expected {
		fatal(fmt.Errorf("the store has %d keys with the hash %016x, instead of %d with %016x", count, found, *keys, expected))
	}
	newest, began := s.newestRevision(), time.Now()
	for i := range s.watched {
		for ; s.watched[i].Load() != newest; time.Sleep(10 * time.Millisecond) {
			if time.Since(began) > *timeout {
				fatal(fmt.Errorf("a watch has stopped at revision %d of %d", s.watched[i].Load(), newest))
			}
		}
	}
	row["keys"], row["hash"] = count, fmt.Sprintf("%016x", found)
	return row
}
