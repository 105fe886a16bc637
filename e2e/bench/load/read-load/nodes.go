package main

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net/http"
	"sync/atomic"
	"time"

	"sluice.local/load/workloads"
)

const (
	// So many nodes connect and list at a time.
	joiningNodes = 50
	// The scripted source's events happen in portions, at this interval.
	eventPortionInterval = 10 * time.Millisecond
	// The type of an event is within so many bytes of its start, in both encodings.
	eventTypeBytes = 20
)

// advanceSource lets events happen at the scripted source --write-to, and returns the resource version after them.
func advanceSource(c *http.Client, events int) string {
	resp, err := c.Post(fmt.Sprint(*writeTo, "/advance?events=", events), "", nil)
	if err != nil {
		fail(err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		fail("cannot advance the source:", resp.Status, string(body), err)
	}
	return string(body)
}

func hasType(event []byte, name string) bool {
	return bytes.Contains(event[:min(len(event), eventTypeBytes)], []byte(name))
}

// followChanges passes on a watch's changes until the process exits. An end of the watch ends the run.
func followChanges(events *bufio.Reader, receive func(event []byte)) {
	for {
		event, err := nextEvent(events)
		if err != nil || hasType(event, "ERROR") {
			fail("a watch has ended:", err, string(event))
		}
		if !hasType(event, "BOOKMARK") {
			receive(event)
		}
	}
}

// nodes has each node of the scripted source list and watch its own pods at the gateway --pid. Then a
// pod of each is replaced, and its successor starts on another node.
func nodes() {
	cluster := scriptedCluster()
	if cluster.Nodes**nodeSize != cluster.Pods {
		fail("--pods must be a multiple of --pods-per-node")
	}
	hosts := make([]*http.Client, min(*conns, cluster.Nodes))
	began := time.Now()
	inTurns(len(hosts), joiningNodes, func(n int) {
		hosts[n] = connectFromHost(n)
		if code := send(hosts[n], "GET", *server+"/version", "", ""); code != http.StatusOK {
			fail("connection", n, "got the status", code)
		}
	})
	var served atomic.Int64
	inTurns(cluster.Nodes, joiningNodes, func(n int) { joinNode(hosts[n%len(hosts)], workloads.NodeName(n), &served) })
	out := row{"nodes": cluster.Nodes, "connections": len(hosts), "join_s": round(time.Since(began).Seconds()), "rejected": rejected.Load()}

	began = time.Now()
	writer := connect(*admin)
	// In portions, because a feed that is seconds behind its source stops serving.
	for replaced := 0; replaced < cluster.Nodes; replaced += surgeMax {
		advanceSource(writer, eventsPerRolledPod*min(surgeMax, cluster.Nodes-replaced))
		await("the nodes' events", func() bool { return int(changesOfNodes.Load()) >= changesPerNode*(replaced-10*surgeMax) })
	}
	await("each node's events", func() bool { return int(served.Load()) == cluster.Nodes })
	out["update_s"] = round(time.Since(began).Seconds())
	time.Sleep(memorySettles)
	out["rss_mib"], out["peak_mib"] = round(residentBytes()/(1<<20)), round(peakResidentBytes()/(1<<20))
	out.print()
}

// A node sees no pending pod, so it gets one event less than a replacement has.
const changesPerNode = eventsPerRolledPod - 1

var changesOfNodes atomic.Int64

// joinNode returns once the node has its pods, and counts it as served when it also has their changes.
func joinNode(host *http.Client, name string, served *atomic.Int64) {
	url := *server + "/api/v1/pods?resourceVersion=0&timeoutSeconds=3600&fieldSelector=spec.nodeName%3D" + name + streamingURL
	events := bufio.NewReader(openWithRetries(host, url))
	requireOwn := func(event []byte) {
		if !bytes.Contains(event, []byte(name)) {
			fail(name, "got an event that is not of its pods:", string(event))
		}
	}
	if listed := readInitialEvents(events, requireOwn); listed != *nodeSize {
		fail(name, "listed", listed, "pods instead of", *nodeSize)
	}
	changes := 0
	go followChanges(events, func(event []byte) {
		requireOwn(event)
		changesOfNodes.Add(1)
		if changes++; changes == changesPerNode {
			served.Add(1)
		}
	})
}

// events lets --rate events a second happen at the scripted source, which --clients watches all receive.
func events() {
	writer, readers := connect(*admin), pool(*conns)
	url := withQuery("watch=true&timeoutSeconds=3600&resourceVersion=" + advanceSource(writer, 0))
	var received atomic.Int64
	for w := range *clients {
		go followChanges(bufio.NewReaderSize(openWithRetries(readers[w%len(readers)], url), 64<<10), func([]byte) { received.Add(1) })
	}
	var m meter
	m.start()
	happened := 0
	for elapsed := eventPortionInterval; elapsed <= runLength(); elapsed += eventPortionInterval {
		time.Sleep(time.Until(m.began.Add(elapsed)))
		due := int(elapsed.Seconds() * float64(*perSecond))
		advanceSource(writer, due-happened)
		happened = due
	}
	await("all events", func() bool { return int(received.Load()) == happened**clients })
	m.report(int64(happened), 0, nil)
}
