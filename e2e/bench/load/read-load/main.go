// Command read-load measures the read path of anything that serves the Kubernetes API.
// It prints one JSON line per run. See README.md.
package main

import (
	"flag"
	"fmt"
	"os"
	"time"
)

var (
	server    = flag.String("server", "", "URL under test")
	writeTo   = flag.String("write-to", "", "URL that takes the writes (default: --server)")
	caFile    = flag.String("ca", "", "CA of both URLs")
	pair      = flag.String("client", "", "client certificate: PATH of PATH.crt and PATH.key")
	admin     = flag.String("admin", "", "client certificate for writes (default: --client)")
	nodePair  = flag.String("node", "", "storm: client certificate of a node")
	tokens    = flag.String("tokens", "", "daemonset: file with one pod's bearer token on each line")
	recovery  = flag.Bool("recovery", false, "storm: measure how soon lists are fast again")
	etcd      = flag.String("etcd", "", "fill: plain HTTP URL of the apiserver's etcd, to write copies of one pod to")
	protobuf  = flag.Bool("protobuf", false, "read protobuf instead of JSON")
	metadata  = flag.Bool("metadata", false, "get: read only the metadata of a list's objects")
	unrelated = flag.Bool("unrelated", false, "source: serve ConfigMaps with random contents instead of pods")
	podsFile  = flag.String("pods-file", "", "source: serve the pods of this JSON list")
	nodeSize  = flag.Int("pods-per-node", 30, "source, nodes: the scripted pods of each node")
	gzipped   = flag.Bool("gzip", false, "accept gzip; only streams decompresses the responses")
	cached    = flag.Bool("cached", false, "wait for Sluice's cache to serve --path, then count the reads that it forwards")
	afterPut  = flag.Bool("after-write", false, "barrier, consistent: update an object before each read")
	single    = flag.Bool("single", false, "consistent: GET one object instead of the list")
	every     = flag.Duration("every", 0, "consistent: time between the starts of two reads (default: back to back)")
	others    = flag.String("also", "", "more processes whose CPU time counts, as PID,PID")
	pid       = flag.Int("pid", 0, "process whose CPU time and memory are reported")
	path      = flag.String("path", "/api/v1/pods", "what is read or watched, with its query; in get, {pod} is the path of any scripted pod")
	clients   = flag.Int("clients", 4, "concurrent readers or watchers")
	conns     = flag.Int("connections", 0, "connections that they share (default: one each)")
	seconds   = flag.Float64("seconds", 8, "length of the run")
	pods      = flag.Int("pods", 1000, "fill: pods to create; watch: pods that exist")
	perSecond = flag.Int("rate", 20, "watch: updates per second")
	objects   = flag.Int("objects", 5000, "agents: objects that exist")
	streaming = flag.Int("streaming", 50, "agents: the percentage that start with a streaming list")
	limitMiB  = flag.Int("limit-mib", 64, "squeeze: the cache's memoryLimit")
	label     = flag.String("label", "", "name of the server in the output")
	caseName  = flag.String("case", "", "name of the measurement in the output")
)

func main() {
	flag.Parse()
	modes := map[string]func(){
		"fill": fill, "get": get, "watch": watch, "barrier": barrier, "compare": compare, "consistent": consistent,
		"hold": hold, "squeeze": squeeze, "warm": warm, "storm": storm, "probes": probes,
		"agents": agents, "burst": burst, "source": source, "nodes": nodes, "daemonset": daemonSet, "streams": streams,
		"events": events, "deploy": deploy,
	}
	if flag.NArg() != 1 || modes[flag.Arg(0)] == nil {
		fail("usage: read-load [flags] fill|get|watch|barrier|compare|consistent|hold|squeeze|warm|storm|agents|burst|source|nodes|events|deploy|daemonset|streams")
	}
	if *server == "" || *caFile == "" || *pair == "" {
		fail("--server, --ca and --client are required")
	}
	if *clients < 1 || *pods < 1 || *objects < 1 || *perSecond < 1 || *conns < 0 || *nodeSize < 1 {
		fail("--clients, --connections, --pods, --pods-per-node, --objects and --rate must be positive")
	}
	if *writeTo == "" {
		*writeTo = *server
	}
	if *admin == "" {
		*admin = *pair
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
