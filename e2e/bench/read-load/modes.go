package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	namespaces  = 10
	podsPerNode = 50
	jsonType    = "application/json"
	mergePatch  = "application/merge-patch+json"
)

func podPath(i int) string {
	return fmt.Sprintf("/api/v1/namespaces/load-%d/pods/pod-%d", i%namespaces, i)
}

// podBody is about 5 KB as JSON once the apiserver has added defaults and managed fields.
func podBody(i int) string {
	var env []string
	for e := range 12 {
		env = append(env, fmt.Sprintf(`{"name":"SETTING_%d","value":"value-%d-of-pod-%d"}`, e, e, i))
	}
	container := func(name string) string {
		return fmt.Sprintf(`{"name":%q,"image":"example.com/%s:1.2.3","env":[%s],"ports":[{"containerPort":8080}],`+
			`"resources":{"requests":{"cpu":"100m","memory":"128Mi"}}}`, name, name, strings.Join(env, ","))
	}
	return fmt.Sprintf(`{"apiVersion":"v1","kind":"Pod","metadata":{"name":"pod-%d","labels":{"app":"app-%d","tier":"web"}},`+
		`"spec":{"nodeName":"node-%d","automountServiceAccountToken":false,"containers":[%s,%s]}}`,
		i, i%100, i/podsPerNode, container("main"), container("sidecar"))
}

func parallel(n int, work func(worker int)) {
	var wg sync.WaitGroup
	for w := range n {
		wg.Add(1)
		go func() { defer wg.Done(); work(w) }()
	}
	wg.Wait()
}

func fill() {
	c := connect()
	create := func(path, body string) {
		if code := send(c, "POST", *writeTo+path, jsonType, body); code != 201 && code != 409 {
			fail("POST", path, "returned", code)
		}
	}
	for n := range namespaces {
		create("/api/v1/namespaces", fmt.Sprintf(`{"metadata":{"name":"load-%d"}}`, n))
		create(fmt.Sprintf("/api/v1/namespaces/load-%d/serviceaccounts", n), `{"metadata":{"name":"default"}}`)
	}
	var next atomic.Int64
	parallel(16, func(int) {
		for i := int(next.Add(1)) - 1; i < *pods; i = int(next.Add(1)) - 1 {
			create(fmt.Sprintf("/api/v1/namespaces/load-%d/pods", i%namespaces), podBody(i))
		}
	})
}

// get requests --path from every client in a closed loop.
func get() {
	readers := pool(*conns)
	var served, failed atomic.Int64
	var m meter
	m.start()
	parallel(*clients, func(w int) {
		for time.Since(m.began) < runLength() {
			began := time.Now()
			if send(readers[w%len(readers)], "GET", *server+*path, "", "") != 200 {
				failed.Add(1)
				time.Sleep(100 * time.Millisecond)
				continue
			}
			served.Add(1)
			m.observe(time.Since(began))
		}
	})
	m.report(served.Load(), failed.Load())
}

var stampKey = []byte(`"load/stamp":"`)

// watch updates pods at --rate, each stamped with the time, and counts what --clients watchers receive.
func watch() {
	writer, readers := connect(), pool(*conns)
	ctx, cancel := context.WithCancel(context.Background())
	separator := "?"
	if strings.Contains(*path, "?") {
		separator = "&"
	}
	url := *server + *path + separator + "watch=true&resourceVersion=" + currentVersion(writer)
	var opened sync.WaitGroup
	var events, ended atomic.Int64
	var m meter
	opened.Add(*clients)
	for w := range *clients {
		go func() {
			req, _ := http.NewRequestWithContext(ctx, "GET", url, nil)
			resp, err := readers[w%len(readers)].Do(req)
			for try := 0; try < 10 && err == nil && resp.StatusCode == 429; try++ { // the apiserver sheds a burst of starts
				resp.Body.Close()
				time.Sleep(time.Second)
				resp, err = readers[w%len(readers)].Do(req)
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
		patch := fmt.Sprintf(`{"metadata":{"annotations":{"load/stamp":"%d"}}}`, time.Now().UnixNano())
		if send(writer, "PATCH", *writeTo+podPath(i%*pods), mergePatch, patch) == 200 {
			written++
		}
	}
	due := written * int64(*clients)
	for wait := time.Now(); events.Load() < due && time.Since(wait) < 10*time.Second; {
		time.Sleep(20 * time.Millisecond)
	}
	m.report(events.Load(), ended.Load()+max(due-events.Load(), 0))
	cancel()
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
