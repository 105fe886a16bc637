package main

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"

	"sluice.local/load/workloads"
)

const (
	// A watch looks for new events so often.
	eventPollInterval = 2 * time.Millisecond
	// A list without a limit gets pages too, so that a forwarded one cannot fill the memory.
	pageItemsMax = 10_000
	// A feed's probes list this namespace, in which they find nothing.
	probedNamespace = "default"
)

// scriptServer serves a script up to the event that its clients have asked for.
type scriptServer struct {
	script
	happened atomic.Int64
}

// source stands in for an apiserver with more objects than a real one could hold on this machine.
// It serves only what a feed needs, and allows every caller.
func source() {
	s := &scriptServer{script: chosenScript()}
	for pattern, body := range map[string]string{
		"/readyz": "ok", "/livez": "ok", "/healthz": "ok", "/api/v1/namespaces/default": "{}",
		"/version": `{"major":"1","minor":"36"}`,
		"/api/v1":  fmt.Sprintf(`{"resources":[{"name":%q,"kind":%q,"namespaced":true,"verbs":["get","list","watch"]}]}`, s.resource, s.kind),

		"/apis/authorization.k8s.io/v1/subjectaccessreviews": `{"status":{"allowed":true}}`,
	} {
		http.HandleFunc(pattern, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", jsonType)
			io.WriteString(w, body)
		})
	}
	http.HandleFunc("POST /advance", s.advance)
	http.HandleFunc("/api/v1/namespaces/"+probedNamespace+"/"+s.resource, func(w http.ResponseWriter, r *http.Request) {
		s.writeList(w, r, metav1.ListMeta{ResourceVersion: strconv.Itoa(s.versionAfter(int(s.happened.Load())))}, 0, 0)
	})
	http.HandleFunc("/api/v1/"+s.resource, func(w http.ResponseWriter, r *http.Request) {
		switch query := r.URL.Query(); {
		case query.Has("fieldSelector"):
			http.Error(w, "the scripted source has no selectors", http.StatusBadRequest)
		case query.Has("watch"):
			s.serveWatch(w, r)
		default:
			s.servePage(w, r)
		}
	})
	fail(http.ListenAndServeTLS(strings.TrimPrefix(*server, "https://"), *pair+".crt", *pair+".key", nil))
}

// number is 0 for an absent parameter.
func number(text string) int {
	n, _ := strconv.Atoi(text)
	return n
}

// advance lets more events happen, and responds with the resource version after them.
func (s *scriptServer) advance(w http.ResponseWriter, r *http.Request) {
	events := number(r.FormValue("events"))
	if events < 0 || (events > 0 && s.event == nil) || s.versionAfter(int(s.happened.Load())+events) > workloads.LastVersion {
		http.Error(w, "the script does not have so many events", http.StatusBadRequest)
		return
	}
	fmt.Fprint(w, s.versionAfter(int(s.happened.Add(int64(events)))))
}

// negotiate also sets the response's type.
func negotiate(w http.ResponseWriter, r *http.Request, protobufSuffix string) workloads.Encoding {
	if strings.HasPrefix(r.Header.Get("Accept"), protobufType) {
		w.Header().Set("Content-Type", protobufType+protobufSuffix)
		return workloads.Protobuf
	}
	w.Header().Set("Content-Type", jsonType)
	return workloads.JSON
}

// servePage lists the objects as they were before any event.
func (s *scriptServer) servePage(w http.ResponseWriter, r *http.Request) {
	first := min(max(number(r.FormValue("continue")), 0), s.count)
	end := min(first+min(cmp.Or(max(number(r.FormValue("limit")), 0), pageItemsMax), pageItemsMax), s.count)
	metadata := metav1.ListMeta{ResourceVersion: strconv.Itoa(s.versionAfter(0))}
	if end < s.count {
		metadata.Continue, metadata.RemainingItemCount = strconv.Itoa(end), new(int64(s.count-end))
	}
	s.writeList(w, r, metadata, first, end)
}

func (s *scriptServer) writeList(w http.ResponseWriter, r *http.Request, metadata metav1.ListMeta, first, end int) {
	encoding := negotiate(w, r, "")
	var items [][]byte
	for i := first; i < end; i++ {
		items = append(items, s.item(nil, encoding, i))
	}
	if encoding == workloads.JSON {
		fmt.Fprintf(w, `{"kind":"%sList","apiVersion":"v1","metadata":%s,"items":[`, s.kind, workloads.Encode(&metadata, encoding))
		w.Write(bytes.Join(items, []byte(",")))
		io.WriteString(w, "]}\n")
		return
	}
	fields := [][]byte{fieldHeader(1, metadata.Size()), workloads.Encode(&metadata, encoding)}
	for _, item := range items {
		fields = append(fields, fieldHeader(2, len(item)), item)
	}
	w.Write(envelope(s.kind+"List", bytes.Join(fields, nil)))
}

// fieldHeader begins a protobuf field that has a length.
func fieldHeader(field byte, length int) []byte {
	return binary.AppendUvarint([]byte{field<<3 | 2}, uint64(length))
}

func envelope(kind string, message []byte) []byte {
	unknown := runtime.Unknown{TypeMeta: runtime.TypeMeta{APIVersion: "v1", Kind: kind}, Raw: message}
	return append([]byte("k8s\x00"), workloads.Encode(&unknown, workloads.Protobuf)...)
}

func (s *scriptServer) serveWatch(w http.ResponseWriter, r *http.Request) {
	encoding := negotiate(w, r, ";stream=watch")
	out := bufio.NewWriterSize(w, 256<<10)
	sent := max(number(r.FormValue("resourceVersion"))-s.versionAfter(0), 0)
	var item []byte
	for ; r.Context().Err() == nil; time.Sleep(eventPollInterval) {
		for ; sent < int(s.happened.Load()); sent++ {
			var eventType string
			eventType, item = s.event(item[:0], encoding, sent)
			if encoding == workloads.JSON {
				fmt.Fprintf(out, `{"type":%q,"object":{"kind":%q,"apiVersion":"v1",%s}`+"\n", eventType, s.kind, item[1:])
				continue
			}
			event := workloads.Encode(&metav1.WatchEvent{Type: eventType, Object: runtime.RawExtension{Raw: envelope(s.kind, item)}}, encoding)
			out.Write(binary.BigEndian.AppendUint32(nil, uint32(len(event))))
			out.Write(event)
		}
		out.Flush()
		w.(http.Flusher).Flush()
	}
}
