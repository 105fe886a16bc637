#!/usr/bin/env python3
"""Prints a kube-apiserver audit log at level Metadata: 2,000 nodes and 50 controllers.

usage: audit_log.py EVENTS

Every event is a whole request, which is the most work for a reader. There are 500 in each second.
"""

import random
import sys
import time

START = 1_772_409_600
PER_SECOND = 500

# Verb, URI and resource. Go's encoder escapes the ampersand.
NODE_REQUESTS = [
    ("update", "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{}", "leases"),
    ("get", "/api/v1/nodes/{}?resourceVersion=0\\u0026timeout=10s", "nodes"),
    ("patch", "/api/v1/namespaces/shop/pods/{}/status", "pods"),
]
CONTROLLER_REQUESTS = [
    ("list", "/api/v1/pods?labelSelector=app%3D{}\\u0026limit=500", "pods"),
    ("get", "/api/v1/namespaces/shop/configmaps/{}", "configmaps"),
    ("update", "/apis/apps/v1/namespaces/shop/deployments/{}/status", "deployments"),
]


def event(number: int, dice: random.Random) -> str:
    """One line of the log."""
    if dice.random() < 0.5:
        host = dice.randrange(2000)
        name, user, group = f"node-{host}", f"system:node:node-{host}", "system:nodes"
        verb, uri, resource = dice.choice(NODE_REQUESTS)
    else:
        host = dice.randrange(50)
        name, group = f"web-{dice.randrange(1000)}", "system:serviceaccounts"
        user = f"system:serviceaccount:operators:operator-{host}"
        verb, uri, resource = dice.choice(CONTROLLER_REQUESTS)
    second = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(START + number // PER_SECOND))
    micros = number % PER_SECOND * 1900
    return (
        '{"kind":"Event","apiVersion":"audit.k8s.io/v1","level":"Metadata",'
        f'"auditID":"{number:08x}-4f1c-4a57-9d1e-3b6f0c2a7e55","stage":"ResponseComplete",'
        f'"requestURI":"{uri.format(name)}","verb":"{verb}",'
        f'"user":{{"username":"{user}","groups":["{group}","system:authenticated"],'
        f'"extra":{{"authentication.kubernetes.io/credential-id":["X509SHA256={host:064x}"]}}}},'
        f'"sourceIPs":["10.0.{host // 250}.{host % 250 + 1}"],'
        '"userAgent":"client/v1.36.2 (linux/amd64) kubernetes/0123abc",'
        f'"objectRef":{{"resource":"{resource}","namespace":"shop","name":"{name}",'
        '"apiVersion":"v1"},"responseStatus":{"metadata":{},"code":200},'
        f'"requestReceivedTimestamp":"{second}.{micros:06}Z",'
        f'"stageTimestamp":"{second}.{micros + dice.randrange(500, 40000):06}Z",'
        '"annotations":{"authorization.k8s.io/decision":"allow","authorization.k8s.io/reason":'
        '"RBAC: allowed by ClusterRoleBinding \\"operators\\" of ClusterRole \\"edit\\""}}\n'
    )


def main() -> None:
    """Writes the log to standard output."""
    dice = random.Random(1)
    sys.stdout.writelines(event(number, dice) for number in range(int(sys.argv[1])))


if __name__ == "__main__":
    main()
