package main

import (
	"cmp"
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"sluice.local/load/apiclient"
)

const (
	jsonType     = "application/json"
	protobufType = "application/vnd.kubernetes.protobuf"
	mergePatch   = "application/merge-patch+json"
)

// streamWindow is the HTTP/2 window of new connections' streams; 0 is Go's default.
var streamWindow int

// forwarded counts the successful reads that Sluice's cache did not serve.
var forwarded atomic.Int64

// newClient returns a client with an HTTP/2 connection of its own. The source may be nil.
func newClient(source net.IP, pairs ...string) *http.Client {
	config, err := apiclient.TLSConfig(*caFile, pairs...)
	if err != nil {
		fail(err)
	}
	return apiclient.New(config, apiclient.Options{Source: source, StreamWindow: streamWindow, DisableCompression: true})
}

func connect(pair string) *http.Client { return newClient(nil, pair) }

// connectFromHost returns a client with the nth loopback address, as if it ran on a host of its own.
func connectFromHost(n int) *http.Client { return newClient(apiclient.HostAddress(n), *pair) }

// pool returns n connected clients, so that handshakes fall outside the measurement.
func pool(n int) []*http.Client {
	all := make([]*http.Client, n)
	for i := range all {
		all[i] = connect(*pair)
		send(all[i], "GET", *server+"/version", "", "")
	}
	return all
}

// send makes one request and drains the response. It returns the status, or 0 without a complete response.
func send(c *http.Client, method, url, contentType, body string) int {
	req, err := http.NewRequest(method, url, strings.NewReader(body))
	if err != nil {
		fail(err)
	}
	if contentType != "" {
		req.Header.Set("Content-Type", contentType)
	}
	resp, err := c.Do(req)
	if err != nil {
		return 0
	}
	defer resp.Body.Close()
	if _, err := io.Copy(io.Discard, resp.Body); err != nil {
		return 0
	}
	return resp.StatusCode
}

// open starts a measured read, in the encoding that the flags select.
func open(ctx context.Context, c *http.Client, url string) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, "GET", url, nil)
	if err != nil {
		fail(err)
	}
	if *protobuf {
		req.Header.Set("Accept", protobufType)
	}
	if *metadata {
		req.Header.Set("Accept", cmp.Or(req.Header.Get("Accept"), jsonType)+";as=PartialObjectMetadataList;g=meta.k8s.io;v=v1")
	}
	if *gzipped {
		req.Header.Set("Accept-Encoding", "gzip")
	}
	resp, err := c.Do(req)
	if err == nil && resp.StatusCode == 200 && resp.Header.Get("X-Sluice-Origin") != "cache" {
		forwarded.Add(1)
	}
	return resp, err
}

// read drains one response. It returns the body's size, and whether that was a complete 200.
func read(c *http.Client, url string) (int64, bool) {
	resp, err := open(context.Background(), c, url)
	if err != nil {
		return 0, false
	}
	defer resp.Body.Close()
	n, err := io.Copy(io.Discard, resp.Body)
	return n, err == nil && resp.StatusCode == 200
}

// awaitCache returns once the cache has served url. Without --cached it does nothing.
func awaitCache(c *http.Client, url string) {
	for began := time.Now(); *cached; time.Sleep(500 * time.Millisecond) {
		forwarded.Store(0)
		if _, ok := read(c, url); ok && forwarded.Load() == 0 {
			return
		}
		if time.Since(began) > 3*time.Minute {
			fail("the cache does not serve", url)
		}
	}
}

// withQuery returns the URL of --path with more parameters.
func withQuery(query string) string {
	if strings.Contains(*path, "?") {
		return *server + *path + "&" + query
	}
	return *server + *path + "?" + query
}
