package main

import (
	"crypto/tls"
	"fmt"
	"time"

	authentication "k8s.io/api/authentication/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	coreclient "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
)

// startAgents starts a network agent on every node. Each has its own connection and its own
// token of the service account default/agent.
func startAgents(ca tls.Certificate) {
	admin := config(ca, "fleet", "fleet", "system:masters")
	admin.QPS = -1
	accounts := must(coreclient.NewForConfig(admin)).ServiceAccounts("default")
	for i := range *nodes {
		time.AfterFunc(*spread*time.Duration(i)/time.Duration(*nodes), func() {
			token, _ := retry("token", func() (*authentication.TokenRequest, error) {
				return accounts.CreateToken(background, "agent", &authentication.TokenRequest{}, meta.CreateOptions{})
			})
			client := must(rest.HTTPClientFor(&rest.Config{
				Host: *server, UserAgent: "agent/v1", BearerToken: token.Status.Token,
				TLSClientConfig: rest.TLSClientConfig{CAFile: *caCert}, Dial: dial, WrapTransport: applyOneDial,
			}))
			for _, path := range []string{fmt.Sprint("/api/v1/pods?fieldSelector=spec.nodeName%3Dnode-", *first+i),
				"/api/v1/nodes", "/api/v1/namespaces", "/api/v1/services", "/apis/discovery.k8s.io/v1/endpointslices"} {
				follow(background, client, path, nil)
			}
		})
	}
}
