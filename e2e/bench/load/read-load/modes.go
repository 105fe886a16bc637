package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

func parallel(n int, work func(worker int)) {
	var wg sync.WaitGroup
	for w := range n {
		wg.Add(1)
		go func() { defer wg.Done(); work(w) }()
	}
	wg.Wait()
}

// inTurns does work for 0 to n-1, with at most limit in progress.
func inTurns(n, limit int, work func(i int)) {
	var next atomic.Int64
	parallel(limit, func(int) {
		for i := int(next.Add(1)); i <= n; i = int(next.Add(1)) {
			work(i - 1)
		}
	})
}

// get requests --path from every client in a closed loop.
func get() {
	readers := pool(*conns)
	urls := []string{*server + *path}
	if query, isScripted := strings.CutPrefix(*path, "{pod}"); isScripted {
		urls = nil
		for _, pod := range scriptedPaths() {
			urls = append(urls, *server+pod+query)
		}
	}
	// The cache forwards a lone consistent read on purpose, so only one with a version shows that it has loaded.
	versioned := urls[0]
	if !strings.Contains(*path, "resourceVersion=") {
		versioned = withQuery("resourceVersion=0")
	}
	awaitCache(readers[0], versioned)
	var served, failed, size atomic.Int64
	var m meter
	m.start()
	parallel(*clients, func(w int) {
		for time.Since(m.began) < runLength() {
			began := time.Now()
			n, ok := read(readers[w%len(readers)], urls[rand.IntN(len(urls))])
			if !ok {
				failed.Add(1)
				time.Sleep(100 * time.Millisecond)
				continue
			}
			served.Add(1)
			size.Store(n)
			m.observe(time.Since(began))
		}
	})
	m.report(served.Load(), failed.Load(), row{"bytes": size.Load()})
}

var stampKey = []byte(`"load/stamp":"`)

// watch updates pods at --rate, each stamped with the time, and counts what --clients watchers receive.
func watch() {
	writer, readers := connect(*admin), pool(*conns)
	ctx, cancel := context.WithCancel(context.Background())
	awaitCache(readers[0], withQuery("resourceVersion=0"))
	url := withQuery("watch=true&resourceVersion=" + currentVersion(writer))
	var opened sync.WaitGroup
	var events, ended atomic.Int64
	var m meter
	opened.Add(*clients)
	for w := range *clients {
		go func() {
			resp, err := open(ctx, readers[w%len(readers)], url)
			for try := 0; try < 10 && err == nil && resp.StatusCode == 429; try++ { // the apiserver sheds a burst of starts
				resp.Body.Close()
				time.Sleep(time.Second)
				resp, err = open(ctx, readers[w%len(readers)], url)
			}
			opened.Done()
			if err == nil && resp.StatusCode == 200 {
				lines := bufio.NewScanner(resp.Body)
				lines.Buffer(make([]byte, 16<<10), 4<<20)
				for lines.Scan() {
					if _, rest, ok := bytes.Cut(lines.Bytes(), stampKey); ok && events.Add(1)%16 == 0 {
						sent, _ := strconv.ParseInt(string(rest[:bytes.IndexByte(rest, '"')]), 10, 64)
						m.observe(time.Since(time.Unix(0, sent)))
					}
				}
			}
			if ctx.Err() == nil {
				ended.Add(1)
			}
		}()
	}
	opened.Wait()
	time.Sleep(time.Second)
	m.start()
	began, written := m.began, int64(0)
	for i := 0; time.Since(began) < runLength(); i++ {
		time.Sleep(time.Until(began.Add(time.Duration(i) * time.Second / time.Duration(*perSecond))))
		if stamp(writer, i%*pods) {
			written++
		}
	}
	due := written * int64(*clients)
	for wait := time.Now(); events.Load() < due && time.Since(wait) < 10*time.Second; {
		time.Sleep(20 * time.Millisecond)
	}
	m.report(events.Load(), ended.Load()+max(due-events.Load(), 0), nil)
	cancel()
}

// stamp writes the time into an annotation of pod i.
func stamp(c *http.Client, i int) bool {
	patch := fmt.Sprintf(`{"metadata":{"annotations":{"load/stamp":"%d"}}}`, time.Now().UnixNano())
	return send(c, "PATCH", *writeTo+podPath(i), mergePatch, patch) == 200
}

func currentVersion(c *http.Client) string {
	resp, err := c.Get(*writeTo + "/api/v1/pods?limit=1")
	if err != nil {
		fail(err)
	}
	defer resp.Body.Close()
	var list struct {
		Metadata struct{ ResourceVersion string }
	}
	if err := json.NewDecoder(resp.Body).Decode(&list); err != nil || resp.StatusCode != 200 {
		fail("cannot list pods:", resp.Status, err)
	}
	return list.Metadata.ResourceVersion
}
