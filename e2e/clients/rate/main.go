// Command rate reads /version in a loop with client-go, and prints the successes per second.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	core "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
)

// The bucket's first burst is spent by then, and does not count.
const warmUp = 2 * time.Second

func main() {
	server := flag.String("server", "", "URL, whose CA is ca.crt")
	user := flag.String("user", "", "NAME of NAME.crt and NAME.key")
	workers := flag.Int("workers", 1, "concurrent requests")
	length := flag.Duration("duration", 10*time.Second, "length of the measurement")
	ignores := flag.Bool("ignore-429", false, "send the next request at once after a 429")
	flag.Parse()
	config := &rest.Config{
		Host:            *server,
		TLSClientConfig: rest.TLSClientConfig{CAFile: "ca.crt", CertFile: *user + ".crt", KeyFile: *user + ".key"},
		QPS:             -1, // no limit of its own
	}
	client := core.NewForConfigOrDie(config).RESTClient()
	var served, rejected atomic.Int64
	for range *workers {
		go func() {
			for {
				request := client.Get().AbsPath("/version")
				if *ignores {
					request.MaxRetries(0)
				}
				switch err := request.Do(context.Background()).Error(); {
				case err == nil:
					served.Add(1)
				case apierrors.IsTooManyRequests(err):
					rejected.Add(1)
				default:
					log.Fatal(err)
				}
			}
		}()
	}
	time.Sleep(warmUp)
	began, before := time.Now(), served.Load()
	time.Sleep(*length)
	rate := float64(served.Load()-before) / time.Since(began).Seconds()
	fmt.Printf("{\"rate\": %.1f, \"rejected\": %d}\n", rate, rejected.Load())
}
