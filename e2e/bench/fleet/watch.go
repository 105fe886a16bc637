package main

import (
	"bufio"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strconv"
	"time"

	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
)

const (
	protobuf = "application/vnd.kubernetes.protobuf"
	accept   = protobuf + ",application/json"
)

// object returns the message inside an event's "k8s\0" envelope.
func object(event *meta.WatchEvent) []byte {
	return field(event.Object.Raw[4:], 2)
}

// follow sends what a client-go informer sends: a streaming list, then watches from the last
// version, and a new list after an error event or a 410. It decodes only what handle asks for.
// path ends in "?" or "&".
func follow(ctx context.Context, client *http.Client, path string, handle func(*meta.WatchEvent)) {
	followAt(ctx, client, *server, path, handle)
}

func followAt(ctx context.Context, client *http.Client, host, path string, handle func(*meta.WatchEvent)) {
	stats.wanted.Add(1)
	seen := newMirror(path)
	go func() {
		defer stats.wanted.Add(-1)
		defer mirrors.Delete(seen)
		for version := ""; ctx.Err() == nil; {
			began := time.Now()
			version = watchOnce(ctx, client, host+path, version, seen, handle)
			if time.Since(began) < 5*time.Minute { // not the watch's own timeout
				time.Sleep(800*time.Millisecond + rand.N(800*time.Millisecond))
			}
		}
	}()
}

// watchOnce returns the version to resume from, or "" if the next request must list.
func watchOnce(ctx context.Context, client *http.Client, url, version string, seen *mirror, handle func(*meta.WatchEvent)) string {
	seconds := 300 + rand.N(300)
	query := fmt.Sprintf("watch=true&allowWatchBookmarks=true&timeout=%ds&timeoutSeconds=%d&", seconds, seconds)
	if version == "" {
		query += "sendInitialEvents=true&resourceVersionMatch=NotOlderThan"
	} else {
		query += "resourceVersion=" + version
	}
	request := must(http.NewRequestWithContext(ctx, "GET", url+query, nil))
	request.Header.Set("Accept", accept)
	response, err := client.Do(request)
	if err != nil {
		return version
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		failed(fmt.Sprint("watch ", response.StatusCode))
		if response.StatusCode == http.StatusGone {
			return ""
		}
		seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
		response.Body.Close()
		time.Sleep(time.Duration(seconds) * time.Second)
		return version
	}
	synced := version != ""
	if synced {
		stats.synced.Add(1)
	} else {
		stats.lists.Add(1)
		seen.clear()
	}
	var last meta.WatchEvent
	var frame []byte
	for body := bufio.NewReaderSize(response.Body, 512); last.Type != "ERROR"; {
		var size uint32
		if binary.Read(body, binary.BigEndian, &size) != nil {
			break
		}
		frame = append(frame[:0], make([]byte, size)...)
		if _, err := io.ReadFull(body, frame); err != nil {
			break
		}
		must(0, last.Unmarshal(frame))
		if last.Type == "BOOKMARK" && !synced {
			synced = true
			stats.synced.Add(1)
		} else if last.Type != "BOOKMARK" && last.Type != "ERROR" {
			seen.apply(last.Type, object(&last))
			if handle != nil {
				handle(&last)
			}
		}
	}
	if !synced {
		return ""
	}
	stats.synced.Add(-1)
	switch last.Type {
	case "":
		return version
	case "ERROR":
		return ""
	}
	return strconv.FormatUint(identify(object(&last)).version, 10)
}
