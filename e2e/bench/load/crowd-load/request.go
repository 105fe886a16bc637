package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"time"
)

const (
	// As in client-go.
	retriesMax = 10
	// A list has its metadata within this many bytes of its start, or of its end if it is of custom objects.
	edgeBytes = 1024
)

// Decoding whole lists would take the CPU that the servers share with this program.
var (
	versionField  = regexp.MustCompile(`"metadata":\{(?:"continue":"[^"]*",)?(?:"remainingItemCount":\d+,)?"resourceVersion":"(\d+)"`)
	continueField = regexp.MustCompile(`"continue":"([^"]+)"`)
)

type listMetadata struct {
	version       string
	continueToken string
}

// send sends one request, and repeats it as often as Retry-After asks and client-go would.
func (w *worker) send(ctx context.Context, step step, began time.Time) (listMetadata, error) {
	if w.crowd.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, w.crowd.Timeout.duration())
		defer cancel()
	}
	for retries := 0; retries <= retriesMax; retries++ {
		response, err := w.roundTrip(ctx, step)
		if err != nil {
			return listMetadata{}, err
		}
		w.tally.recordStatus(response.StatusCode)
		if w.crowd.IsBatch && response.StatusCode == http.StatusOK && strings.Contains(step.Path, "watch=") {
			return listMetadata{}, w.awaitStart(response, step.Until, began)
		}
		edges, err := w.drain(ctx, response, step.Until, began)
		if delay, isAsked := retryAfter(response); isAsked {
			sleep(ctx, delay)
			continue
		}
		if err != nil {
			return listMetadata{}, err
		}
		if w.crowd.Persists && response.StatusCode >= http.StatusInternalServerError {
			continue
		}
		if response.StatusCode >= http.StatusMultipleChoices {
			return listMetadata{}, fmt.Errorf("status %d", response.StatusCode)
		}
		return listMetadata{version: firstGroup(versionField, edges), continueToken: firstGroup(continueField, edges)}, nil
	}
	return listMetadata{}, errors.New("too many retries")
}

func (w *worker) roundTrip(ctx context.Context, step step) (*http.Response, error) {
	request, err := http.NewRequestWithContext(ctx, step.Method, w.server+step.Path, strings.NewReader(step.Body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("User-Agent", w.crowd.Name)
	if w.token != "" {
		request.Header.Set("Authorization", "Bearer "+w.token)
	}
	for name, value := range step.Headers {
		request.Header.Set(name, value)
	}
	return w.client.Do(request)
}

// awaitStart reads a watch up to the marker, if there is one. The watch stays open until the program
// ends, because closing it would free whatever it holds in a server.
func (w *worker) awaitStart(response *http.Response, marker string, began time.Time) error {
	events := bufio.NewReader(response.Body)
	for event := ""; !strings.Contains(event, marker); {
		var err error
		if event, err = events.ReadString('\n'); err != nil {
			return err
		}
	}
	w.tally.recordSuccess(w.number, began)
	return nil
}

// drain reads and closes a body, and returns only its first and last bytes. It records a success when
// the marker arrives.
func (w *worker) drain(ctx context.Context, response *http.Response, marker string, began time.Time) ([]byte, error) {
	defer response.Body.Close()
	var first, last []byte
	awaited := []byte(marker)
	buffer := make([]byte, 32<<10)
	for {
		length, err := response.Body.Read(buffer)
		chunk := buffer[:length]
		if response.StatusCode < http.StatusMultipleChoices {
			w.tally.received.Add(int64(length))
		}
		first = append(first, chunk[:min(length, edgeBytes-len(first))]...)
		if len(awaited) > 0 {
			// The marker can span two chunks.
			seam := append(last, chunk[:min(length, len(awaited))]...)
			if bytes.Contains(seam, awaited) || bytes.Contains(chunk, awaited) {
				w.tally.recordSuccess(w.number, began)
				awaited = nil
			}
		}
		last = append(last, lastBytes(chunk)...)
		last = append(last[:0], lastBytes(last)...)
		if err == io.EOF {
			return append(first, last...), nil
		}
		if err != nil {
			return nil, err
		}
		if w.crowd.ReadRate > 0 {
			sleep(ctx, seconds(length)/seconds(w.crowd.ReadRate))
		}
	}
}

func lastBytes(content []byte) []byte {
	return content[max(0, len(content)-edgeBytes):]
}

func retryAfter(response *http.Response) (seconds, bool) {
	delay, err := strconv.Atoi(response.Header.Get("Retry-After"))
	return seconds(delay), err == nil && response.StatusCode >= http.StatusTooManyRequests
}

func firstGroup(pattern *regexp.Regexp, text []byte) string {
	if match := pattern.FindSubmatch(text); match != nil {
		return string(match[1])
	}
	return ""
}
