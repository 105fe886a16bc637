// Command fleet simulates the API traffic of many nodes: a kubelet and a kube-proxy each, with
// their own certificates and connections. On standard input, an empty line prints the statistics
// since the previous one, "agents" starts a DaemonSet, "verify" compares every watch with the
// apiserver, and the end of the input stops it.
package main

import (
	"bufio"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"errors"
	"flag"
	"fmt"
	"math/big"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-logr/logr"
	utilnet "k8s.io/apimachinery/pkg/util/net"
	"k8s.io/client-go/rest"
	"k8s.io/klog/v2"
)

var (
	server = flag.String("server", "", "URL of the apiserver or gateway")
	others = flag.String("others", "", "further addresses of --server, as host:port separated by commas")
	direct = flag.String("direct", "", "URL of an apiserver, with which \"verify\" compares the watches")
	caCert = flag.String("ca", "ca.crt", "the cluster's CA certificate")
	caKey  = flag.String("ca-key", "ca.key", "its key, which signs each node's certificate")
	nodes  = flag.Int("nodes", 500, "number of nodes")
	first  = flag.Int("first", 0, "number of the first node, if another process runs those before it")
	spread = flag.Duration("spread", 20*time.Second, "time over which the nodes start")
)

var stats struct {
	sync.Mutex
	leaseMillis []float64
	// The longest time between the first and a later watch to receive a change.
	delayMillisMax float64
	errors         map[string]int
	// Watches that are wanted, those of them that are open and current, and full lists so far.
	wanted, synced, lists atomic.Int64
}

func must[T any](value T, err error) T {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	return value
}

func failed(what string) {
	stats.Lock()
	defer stats.Unlock()
	stats.errors[what]++
}

// As client-go's own.
var dialer = net.Dialer{Timeout: 30 * time.Second, KeepAlive: 30 * time.Second}

// dial connects to a random address of --server that accepts, as a TCP load balancer does.
func dial(ctx context.Context, network, address string) (connection net.Conn, err error) {
	addresses := []string{address}
	if *others != "" {
		addresses = append(addresses, strings.Split(*others, ",")...)
	}
	for _, i := range mathrand.Perm(len(addresses)) {
		if connection, err = dialer.DialContext(ctx, network, addresses[i]); err == nil {
			break
		}
	}
	return connection, err
}

// applyOneDial lets a client dial once at a time if ONE_DIAL is set. Without a connection, client-go
// starts a handshake for every waiting request, and here all nodes share the servers' cores.
func applyOneDial(client http.RoundTripper) http.RoundTripper {
	if os.Getenv("ONE_DIAL") == "" {
		return client
	}
	switch layer := client.(type) {
	case *http.Transport:
		layer.MaxConnsPerHost = 1
	case utilnet.RoundTripperWrapper:
		applyOneDial(layer.WrappedRoundTripper())
	default:
		must(0, fmt.Errorf("ONE_DIAL cannot limit a %T", layer))
	}
	return client
}

// config issues a certificate. client-go opens one connection for each configuration.
func config(ca tls.Certificate, agent, user string, groups ...string) *rest.Config {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	template := &x509.Certificate{
		SerialNumber: big.NewInt(time.Now().UnixNano()),
		Subject:      pkix.Name{CommonName: user, Organization: groups},
		NotBefore:    time.Now().Add(-time.Hour),
		NotAfter:     time.Now().Add(24 * time.Hour),
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	cert := must(x509.CreateCertificate(rand.Reader, template, ca.Leaf, key.Public(), ca.PrivateKey))
	return &rest.Config{
		Host: *server, UserAgent: agent, QPS: 50, Burst: 100, Dial: dial, WrapTransport: applyOneDial,
		ContentConfig: rest.ContentConfig{ContentType: protobuf, AcceptContentTypes: accept},
		TLSClientConfig: rest.TLSClientConfig{
			CAFile:   *caCert,
			CertData: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}),
			KeyData:  pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: must(x509.MarshalECPrivateKey(key))}),
		},
	}
}

func report() {
	stats.Lock()
	defer stats.Unlock()
	line := map[string]any{
		"watches": stats.wanted.Load(), "synced": stats.synced.Load(), "lists": stats.lists.Swap(0),
		"leases": len(stats.leaseMillis), "errors": stats.errors,
	}
	if times := stats.leaseMillis; len(times) > 0 {
		slices.Sort(times)
		line["lease_p50_ms"], line["lease_p99_ms"] = times[len(times)/2], times[len(times)*99/100]
		line["lease_max_ms"] = times[len(times)-1]
	}
	line["event_delay_max_ms"] = stats.delayMillisMax
	fmt.Println(string(must(json.Marshal(line))))
	stats.leaseMillis, stats.delayMillisMax, stats.errors = nil, 0, map[string]int{}
}

func main() {
	flag.Parse()
	// Failures are counted. A restart would log one for each watch.
	klog.SetLogger(logr.Discard())
	stats.errors = map[string]int{}
	ca := must(tls.LoadX509KeyPair(*caCert, *caKey))
	var reference *rest.RESTClient
	if *direct != "" {
		reference = followDirectly(ca)
	}
	for i := range *nodes {
		time.AfterFunc(*spread*time.Duration(i)/time.Duration(*nodes), func() { runNode(ca, *first+i) })
	}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		switch input.Text() {
		case "agents":
			startAgents(ca)
		case "verify":
			if reference == nil {
				must(0, errors.New("verify needs --direct"))
			}
			verify(reference)
		default:
			report()
		}
	}
}
