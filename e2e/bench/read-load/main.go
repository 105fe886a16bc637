// Command read-load measures the read path of anything that serves the Kubernetes API.
// It prints one JSON line per run. See README.md.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"
)

var (
	server    = flag.String("server", "", "URL under test")
	writeTo   = flag.String("write-to", "", "URL that takes the writes (default: --server)")
	caFile    = flag.String("ca", "", "CA of both URLs")
	pair      = flag.String("client", "", "client certificate: PATH of PATH.crt and PATH.key")
	pid       = flag.Int("pid", 0, "process whose CPU time and memory are reported")
	path      = flag.String("path", "/api/v1/pods", "what is read or watched, with its query")
	clients   = flag.Int("clients", 4, "concurrent readers or watchers")
	conns     = flag.Int("connections", 0, "connections that they share (default: one each)")
	seconds   = flag.Float64("seconds", 8, "length of the run")
	pods      = flag.Int("pods", 1000, "fill: pods to create; watch: pods that exist")
	perSecond = flag.Int("rate", 20, "watch: updates per second")
	label     = flag.String("label", "", "name of the server in the output")
	caseName  = flag.String("case", "", "name of the measurement in the output")
)

func main() {
	flag.Parse()
	modes := map[string]func(){"fill": fill, "get": get, "watch": watch}
	if flag.NArg() != 1 || modes[flag.Arg(0)] == nil {
		fail("usage: read-load [flags] fill|get|watch")
	}
	if *server == "" || *caFile == "" || *pair == "" {
		fail("--server, --ca and --client are required")
	}
	if *clients < 1 || *pods < 1 || *perSecond < 1 || *conns < 0 {
		fail("--clients, --connections, --pods and --rate must be positive")
	}
	if *writeTo == "" {
		*writeTo = *server
	}
	if *conns == 0 {
		*conns = *clients
	}
	modes[flag.Arg(0)]()
}

func fail(a ...any) {
	fmt.Fprintln(os.Stderr, a...)
	os.Exit(2)
}

func runLength() time.Duration { return time.Duration(*seconds * float64(time.Second)) }

// connect returns a client with an HTTP/2 connection of its own.
func connect() *http.Client {
	cert, err := tls.LoadX509KeyPair(*pair+".crt", *pair+".key")
	if err != nil {
		fail(err)
	}
	pem, err := os.ReadFile(*caFile)
	if err != nil {
		fail(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	return &http.Client{Transport: &http.Transport{
		TLSClientConfig:    &tls.Config{Certificates: []tls.Certificate{cert}, RootCAs: roots},
		ForceAttemptHTTP2:  true,
		DisableCompression: true,
	}}
}

// pool returns n connected clients, so that handshakes fall outside the measurement.
func pool(n int) []*http.Client {
	all := make([]*http.Client, n)
	for i := range all {
		all[i] = connect()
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
