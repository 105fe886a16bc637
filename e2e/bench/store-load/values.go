// The values of the shape `sustain`, and how well they compress.

package main

import (
	"bytes"
	"compress/flate"
	"encoding/binary"
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"time"
)

var valueKind = flag.String("values", "random", "sustain: pods|random")

// newValues returns one caller's source of values, by the index of their key.
func newValues() func(int) []byte {
	if *valueKind == "pods" {
		return podValues()
	}
	if *valueKind != "random" {
		fatal(fmt.Errorf("--values is %q: use pods or random", *valueKind))
	}
	return randomValues()
}

// randomValues returns values that no engine can compress, like encrypted Secrets.
func randomValues() func(int) []byte {
	var seed [32]byte
	binary.BigEndian.PutUint64(seed[:], rand.Uint64())
	source := rand.NewChaCha8(seed)
	return func(int) []byte {
		value := make([]byte, *valueSize)
		source.Read(value)
		return value
	}
}

// describeValues measures a sample: its sizes, the time to make a value, and how well it compresses.
func describeValues() map[string]any {
	const samples = 2000
	nextValue := newValues()
	var scattered, sorted [][]byte
	total, least, most, began := 0, math.MaxInt, 0, time.Now()
	for range samples {
		value := nextValue(rand.IntN(*keys))
		scattered = append(scattered, value)
		total, least, most = total+len(value), min(least, len(value)), max(most, len(value))
	}
	took := time.Since(began)
	for i := range samples {
		sorted = append(sorted, nextValue(i*namespaces%*keys))
	}
	return map[string]any{
		"kind": *valueKind, "mean_bytes": total / samples, "min_bytes": least, "max_bytes": most, "make_us": took.Microseconds() / samples,
		"deflate_alone": deflateRatio(scattered, 1), "deflate_log": deflateRatio(scattered, 100), "deflate_checkpoint": deflateRatio(sorted, 100),
	}
}

// deflateRatio is the factor by which the values shrink, if `together` are compressed at a time.
func deflateRatio(values [][]byte, together int) float64 {
	var packed bytes.Buffer
	writer, err := flate.NewWriter(&packed, flate.BestSpeed)
	if err != nil {
		fatal(err)
	}
	plain := 0
	for first := 0; first < len(values); first += together {
		piece := bytes.Join(values[first:min(first+together, len(values))], nil)
		plain += len(piece)
		// Writing to a buffer cannot fail.
		writer.Reset(&packed)
		writer.Write(piece)
		writer.Close()
	}
	return math.Round(10*float64(plain)/float64(packed.Len())) / 10
}
