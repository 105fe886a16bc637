package workloads

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

const (
	hexDigits = "0123456789abcdef"
	// Kubernetes' alphabet for generated names, in ascending order.
	nameDigits = "2456789bcdfghjklmnpqrstvwxz"
	// No other time is that late. As a varint, it is as long as today's.
	firstMarkerTime = 4_000_000_000
)

// A slot is a value that differs between pods of one shape. Its marker stands for it while the shape
// is encoded, and has the same length.
type slot struct {
	markers [encodings][]byte
	value   func(Pod, Encoding) []byte
}

type slots []slot

// text returns the marker for a string of at least five bytes.
func (s *slots) text(length int, value func(Pod) string) string {
	marker := fmt.Sprintf("~%03d", len(*s)) + strings.Repeat("~", length-4)
	*s = append(*s, slot{[encodings][]byte{[]byte(marker), []byte(marker)}, func(pod Pod, _ Encoding) []byte { return []byte(value(pod)) }})
	return marker
}

// A scope says which pods share a random value.
type scope func(Pod) [2]int

func ofPod(pod Pod) [2]int        { return [2]int{pod.number, pod.roll} }
func ofReplicaSet(pod Pod) [2]int { return [2]int{pod.workload, pod.roll} }
func ofWorkload(pod Pod) [2]int   { return [2]int{pod.workload, 0} }

func (s *slots) random(scope scope, length int, value func(*rand.Rand) string) string {
	index := len(*s)
	return s.text(length, func(pod Pod) string {
		keys := scope(pod)
		return value(dice(index, keys[0], keys[1]))
	})
}

func (s *slots) digits(scope scope, alphabet string, length int) string {
	return s.random(scope, length, func(random *rand.Rand) string { return randomText(random, alphabet, length) })
}

func (s *slots) uid(scope scope) string { return s.random(scope, 36, randomUID) }

func (s *slots) time(seconds func(Pod) int) metav1.Time {
	marker := firstMarkerTime + len(*s)
	markers := [encodings][]byte{encodeTime(marker, JSON), encodeTime(marker, Protobuf)}
	*s = append(*s, slot{markers, func(pod Pod, encoding Encoding) []byte { return encodeTime(seconds(pod), encoding) }})
	return metav1.Unix(int64(marker), 0)
}

func encodeTime(seconds int, encoding Encoding) []byte {
	if encoding == Protobuf {
		return binary.AppendUvarint(nil, uint64(seconds))
	}
	return time.Unix(int64(seconds), 0).UTC().AppendFormat(nil, time.RFC3339)
}

func randomText(random *rand.Rand, alphabet string, length int) string {
	text := make([]byte, length)
	for index := range text {
		text[index] = alphabet[random.IntN(len(alphabet))]
	}
	return string(text)
}

func randomUID(random *rand.Rand) string {
	digits := randomText(random, hexDigits, 30)
	return digits[:8] + "-" + digits[8:12] + "-4" + digits[12:15] + "-a" + digits[15:18] + "-" + digits[18:]
}

// A stencil is an encoded object with holes. Filling those is many times quicker than encoding a pod,
// which would take more CPU than the gateway that is measured.
type stencil struct {
	encoded  []byte
	encoding Encoding
	holes    []hole
}

type hole struct {
	slot    slot
	offsets []int
}

func (s slots) stencil(encoded []byte, encoding Encoding) stencil {
	cut := stencil{encoded: encoded, encoding: encoding}
	for _, slot := range s {
		marker := slot.markers[encoding]
		var offsets []int
		for end := 0; ; {
			found := bytes.Index(encoded[end:], marker)
			if found < 0 {
				break
			}
			offsets = append(offsets, end+found)
			end += found + len(marker)
		}
		if offsets != nil {
			cut.holes = append(cut.holes, hole{slot, offsets})
		}
	}
	return cut
}

func (s stencil) apply(out []byte, pod Pod) []byte {
	start := len(out)
	out = append(out, s.encoded...)
	for _, hole := range s.holes {
		value := hole.slot.value(pod, s.encoding)
		if marker := hole.slot.markers[s.encoding]; len(value) != len(marker) {
			panic(fmt.Sprintf("%q does not fit in the slot %q", value, marker))
		}
		for _, offset := range hole.offsets {
			copy(out[start+offset:], value)
		}
	}
	return out
}
