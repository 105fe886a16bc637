// Command aging is the mock and the clients of the benchmark of that name; see ../README.md.
// It reads the certificates and the service account key of a fleet plane from its working directory.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
)

var (
	server   = flag.String("server", "", "HOST:PORT of the apiserver for the mock, or of the gateway for a load")
	listen   = flag.String("listen", "", "HOST:PORT of the mock")
	first    = flag.Int("first", 0, "the number of a load's first request, from which its names are made")
	requests = flag.Int("requests", 0, "the requests of a load")
)

// tlsConfig trusts the plane's CA, and presents the certificates with these names.
func tlsConfig(names ...string) (*tls.Config, error) {
	authority, err := os.ReadFile("ca.crt")
	if err != nil {
		return nil, err
	}
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	if !config.RootCAs.AppendCertsFromPEM(authority) {
		return nil, errors.New("ca.crt has no certificate")
	}
	for _, name := range names {
		pair, err := tls.LoadX509KeyPair(name+".crt", name+".key")
		if err != nil {
			return nil, err
		}
		config.Certificates = append(config.Certificates, pair)
	}
	return config, nil
}

func run(command string) error {
	if command == "mock" {
		return serveMock(*listen, *server)
	}
	load, isKnown := loads[command]
	if !isKnown {
		return fmt.Errorf("unknown command %q: use mock, rows, deletions or clients", command)
	}
	return load.run(*server, *first, *requests)
}

func main() {
	flag.Parse()
	if err := run(flag.Arg(0)); err != nil {
		log.Fatal(err)
	}
}
