#!/usr/bin/env python3
"""Checks that the cache serves the watches of kubemark's hollow nodes, which run the kubelet's own code. See README.md."""

import collections
import json
import os
import signal
import sys
import time

from plane import Plane, PlaneError, free_port, part, until

NODES, PODS = 3, 6
WATCHED = {"configmaps", "csidrivers", "nodes", "pods", "runtimeclasses", "secrets", "services"}


def start_node(plane: Plane, gateway: int, name: str) -> None:
    plane.issue(name, f"/O=system:nodes/CN=system:node:{name}")
    plane.start(name, part("kubemark"), "--morph=kubelet", f"--name={name}", f"--kubeconfig={plane.kubeconfig(gateway, name)}",
                "--use-host-image-service=false", f"--kubelet-port={free_port()}", f"--kubelet-read-only-port={free_port()}")


def watches_of_nodes(plane: Plane) -> collections.Counter[tuple[str, str]]:
    """The successful watches in the gateway's audit log, by resource and what the cache did."""
    counts: collections.Counter[tuple[str, str]] = collections.Counter()
    for log in (plane.dir / "site/state").glob("audit*"):
        for event in map(json.loads, log.read_text().splitlines()):
            is_watch = event["verb"] == "watch" and event["stage"] == "ResponseComplete"
            if is_watch and event["user"]["username"].startswith("system:node:") and event["responseStatus"]["code"] == 200:
                counts[event["objectRef"]["resource"], event.get("annotations", {}).get("sluice.io/cache", "not cached")] += 1
    return counts


def check(plane: Plane) -> bool:
    api = plane.start_apiserver("apiserver", plane.start_store(is_metastore=False))
    gateway = plane.start_gateway([api])
    plane.start_controllers(gateway)
    names = [f"hollow-{i}" for i in range(NODES)]
    for name in names:
        start_node(plane, gateway, name)
    plane.create_application(gateway, "app", PODS)
    until("the pods are ready", lambda: plane.ready_pods(api) == PODS, 180, 1)
    # The kubelets can only learn of this from watches that the cache has taken over.
    time.sleep(10)
    plane.call(gateway, "PATCH", "/apis/apps/v1/namespaces/default/deployments/app", {"spec": {"replicas": 2 * PODS}})
    until("the added pods are ready", lambda: plane.ready_pods(api) == 2 * PODS, 180, 1)
    for name in [*names, "manager", "scheduler"]:
        plane.stop(name, signal.SIGKILL)
    plane.stop("gateway", signal.SIGTERM)
    counts = watches_of_nodes(plane)
    for (resource, result), count in sorted(counts.items()):
        print(f"{count:5} watches of {resource}: {result}")
    return {resource for resource, _ in counts} >= WATCHED and {result for _, result in counts} <= {"hit"}


if __name__ == "__main__":
    try:
        with Plane(os.path.abspath(os.environ.get("SLUICE", "target/release/sluice"))) as control_plane:
            if not check(control_plane):
                sys.exit("hollow nodes: the cache did not serve all their watches")
    except PlaneError as error:
        sys.exit(f"hollow nodes: {error}")
