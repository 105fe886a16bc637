package main

import (
	"encoding/json"
	"fmt"
	"math"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"
	"unsafe"
)

// meter collects latencies, and the CPU time that --pid uses between start and report.
type meter struct {
	began time.Time
	cpu   time.Duration
	mu    sync.Mutex
	times []time.Duration
}

func (m *meter) start() { m.began, m.cpu = time.Now(), cpuTime() }

func (m *meter) observe(took time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.times = append(m.times, took)
}

// report prints one row in the format that ratios.py reads.
func (m *meter) report(ops, errors int64) {
	used, took := cpuTime()-m.cpu, time.Since(m.began)
	if ops == 0 {
		fail("no operation succeeded;", errors, "errors")
	}
	row := map[string]any{
		"label": *label, "case": *caseName, "ops": ops, "errors": errors,
		"rate": round(float64(ops) / took.Seconds()),
	}
	if *pid != 0 {
		row["cpu_us"], row["rss_mib"] = round(used.Seconds()*1e6/float64(ops)), residentMiB()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if n := len(m.times); n > 0 {
		slices.Sort(m.times)
		row["p50_ms"] = round(m.times[n/2].Seconds() * 1e3)
		row["p99_ms"] = round(m.times[n*99/100].Seconds() * 1e3)
	}
	if err := json.NewEncoder(os.Stdout).Encode(row); err != nil {
		fail(err)
	}
}

// cpuTime reads the process's CPU clock. /proc counts in 10 ms ticks, too coarse for a short run.
func cpuTime() time.Duration {
	if *pid == 0 {
		return 0
	}
	clock := ^*pid<<3 | 2 // as clock_getcpuclockid(3) builds it on Linux
	var now syscall.Timespec
	if _, _, errno := syscall.Syscall(syscall.SYS_CLOCK_GETTIME, uintptr(clock), uintptr(unsafe.Pointer(&now)), 0); errno != 0 {
		fail("cannot read the CPU time of process", *pid, errno)
	}
	return time.Duration(now.Nano())
}

func residentMiB() float64 {
	var size, resident int
	statm, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", *pid))
	if err == nil {
		_, err = fmt.Sscan(string(statm), &size, &resident)
	}
	if err != nil {
		fail("cannot read the memory of process", *pid, err)
	}
	return round(float64(resident*os.Getpagesize()) / (1 << 20))
}

func round(x float64) float64 { return math.Round(x*100) / 100 }
