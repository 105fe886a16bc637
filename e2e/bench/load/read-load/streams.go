package main

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/binary"
	"io"
	"log"
	"net/http"
	"strconv"
	"sync/atomic"
	"time"
)

// countingReader adds the bytes that it reads to a total.
type countingReader struct {
	io.Reader
	total *atomic.Int64
}

func (r countingReader) Read(buffer []byte) (int, error) {
	n, err := r.Reader.Read(buffer)
	r.total.Add(int64(n))
	return n, err
}

// streams has --clients informers read a streaming list of --path, a tenth of them at a time.
func streams() {
	readers := pool(*clients)
	var received, compressed atomic.Int64
	var m meter
	m.start()
	inTurns(len(readers), max(len(readers)/10, 1), func(n int) {
		resp, err := openStream(readers[n])
		if err != nil {
			fail(err)
		}
		defer resp.Body.Close()
		if resp.StatusCode != http.StatusOK {
			fail(*path, "returned", resp.Status)
		}
		var body io.Reader = countingReader{resp.Body, &received}
		if resp.Header.Get("Content-Encoding") == "gzip" {
			compressed.Add(1)
			if body, err = gzip.NewReader(body); err != nil {
				fail(err)
			}
		}
		if listed := readInitialEvents(bufio.NewReaderSize(body, 1<<20), func([]byte) {}); listed != *pods {
			fail(*path, "listed", listed, "objects instead of", *pods)
		}
	})
	m.report(int64(len(readers)), 0, row{
		"bytes": received.Load() / int64(len(readers)), "compressed": compressed.Load(), "not_from_cache": forwarded.Load(),
	})
}

// openStream repeats a request that gets 429 up to ten times, as client-go does, and prints why.
func openStream(reader *http.Client) (*http.Response, error) {
	for retries := 0; ; retries++ {
		resp, err := open(context.Background(), reader, withQuery("timeoutSeconds=600"+streamingURL))
		if err != nil || resp.StatusCode != http.StatusTooManyRequests || retries == 10 {
			return resp, err
		}
		reason, _ := io.ReadAll(resp.Body)
		resp.Body.Close()
		log.Printf("retrying after a 429: %q", reason)
		seconds, _ := strconv.Atoi(resp.Header.Get("Retry-After"))
		time.Sleep(time.Duration(max(seconds, 1)) * time.Second)
	}
}

// readInitialEvents returns their number.
func readInitialEvents(events *bufio.Reader, receive func(event []byte)) int {
	for count := 0; ; count++ {
		event, err := nextEvent(events)
		if err != nil {
			fail("the list broke off after", count, "objects:", err)
		}
		if bytes.Contains(event, initialEventsEnd) {
			return count
		}
		receive(event)
	}
}

func nextEvent(events *bufio.Reader) ([]byte, error) {
	if !*protobuf {
		return events.ReadBytes('\n')
	}
	var length uint32
	if err := binary.Read(events, binary.BigEndian, &length); err != nil {
		return nil, err
	}
	event := make([]byte, length)
	_, err := io.ReadFull(events, event)
	return event, err
}
