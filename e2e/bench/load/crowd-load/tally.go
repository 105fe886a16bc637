package main

import (
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// A summary is one crowd's part of the report. ../../storms/README.md describes its fields.
type summary struct {
	Done        int            `json:"done"`
	Failed      int            `json:"failed"`
	FailedSteps map[string]int `json:"failed_steps"`
	Served      int            `json:"served"`
	Codes       map[int]int    `json:"codes"`
	MiB         float64        `json:"mib"`
	GapMs       int64          `json:"gap_ms"`
	P50Ms       float64        `json:"p50_ms"`
	P90Ms       int64          `json:"p90_ms"`
	MaxMs       int64          `json:"max_ms"`
	TotalMs     float64        `json:"total_ms"`
}

// A tally collects what the workers of one crowd see.
type tally struct {
	// The bytes of successful responses.
	received atomic.Int64

	lock          sync.Mutex
	counts        summary
	servedWorkers map[int]bool
	latencies     []time.Duration
	began         time.Time
	lastSuccess   time.Time
	longestGap    time.Duration
}

func newTally() *tally {
	return &tally{
		counts:        summary{FailedSteps: map[string]int{}, Codes: map[int]int{}},
		servedWorkers: map[int]bool{},
	}
}

// start must be called before the workers run.
func (t *tally) start() {
	t.began = time.Now()
	t.lastSuccess = t.began
}

func (t *tally) recordWorkerEnd() {
	t.lock.Lock()
	defer t.lock.Unlock()
	t.counts.TotalMs = float64(time.Since(t.began).Microseconds()) / 1000
}

func (t *tally) recordStatus(code int) {
	t.lock.Lock()
	defer t.lock.Unlock()
	t.counts.Codes[code]++
}

func (t *tally) recordSuccess(worker int, began time.Time) {
	t.lock.Lock()
	defer t.lock.Unlock()
	now := time.Now()
	t.counts.Done++
	t.servedWorkers[worker] = true
	t.latencies = append(t.latencies, now.Sub(began))
	t.longestGap = max(t.longestGap, now.Sub(t.lastSuccess))
	t.lastSuccess = now
}

func (t *tally) recordFailure(step string, began time.Time) {
	t.lock.Lock()
	defer t.lock.Unlock()
	t.counts.Failed++
	t.counts.FailedSteps[step]++
	t.latencies = append(t.latencies, time.Since(began))
}

// summarize must be called after the workers have stopped.
func (t *tally) summarize() summary {
	result := t.counts
	result.Served = len(t.servedWorkers)
	result.MiB = math.Round(float64(t.received.Load())/(1<<20)*100) / 100
	result.GapMs = max(t.longestGap, time.Since(t.lastSuccess)).Milliseconds()
	if count := len(t.latencies); count > 0 {
		slices.Sort(t.latencies)
		result.P50Ms = float64(t.latencies[count/2].Microseconds()) / 1000
		result.P90Ms = t.latencies[count*9/10].Milliseconds()
		result.MaxMs = t.latencies[count-1].Milliseconds()
	}
	return result
}
