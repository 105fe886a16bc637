"""What kubeadm and a kubelet publish about an apiserver, from which a gateway learns its memory limit."""

import json

from harness.plane import Plane

CONFIG_HASH = "0123456789abcdef0123456789abcdef"
PODS = "/api/v1/namespaces/kube-system/pods"


def publish_memory_limit(plane: Plane, port: int, limit_mib: int) -> None:
    """Creates a control-plane node, and the mirror pod of the apiserver at this port."""
    node = create_node(plane, port, "control-0", {})
    publish_apiserver(plane, port, node, {"limits": {"memory": f"{limit_mib}Mi"}})


def publish_kubeadm_host(plane: Plane, port: int, name: str, allocatable_mib: int) -> None:
    """The same as kubeadm writes it: with etcd on the node, and without any limit."""
    node = create_node(plane, port, name, {"capacity": {"memory": f"{allocatable_mib + 100}Mi"}, "allocatable": {"memory": f"{allocatable_mib}Mi"}})
    publish_apiserver(plane, port, node, {"requests": {"cpu": "250m"}})
    publish(plane, port, node, ["etcd"], {"requests": {"cpu": "100m", "memory": "100Mi"}}, {})


def create_node(plane: Plane, port: int, name: str, status: object) -> dict[str, str]:
    """Returns a reference to it."""
    metadata = {"name": name, "labels": {"node-role.kubernetes.io/control-plane": ""}}
    node = json.loads(plane.call(port, "POST", "/api/v1/nodes", {"metadata": metadata, "status": status}))
    return {"apiVersion": "v1", "kind": "Node", "name": name, "uid": node["metadata"]["uid"]}


def publish_apiserver(plane: Plane, port: int, node: dict[str, str], resources: object) -> None:
    command = ["kube-apiserver", "--advertise-address=127.0.0.1", f"--secure-port={port}"]
    publish(plane, port, node, command, resources, {"kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint": f"127.0.0.1:{port}"})


def publish(plane: Plane, port: int, node: dict[str, str], command: list[str], resources: object, annotations: dict[str, str]) -> None:
    component = command[0]
    name = f"{component}-{node['name']}"
    metadata = {
        "name": name,
        "labels": {"component": component, "tier": "control-plane"},
        "annotations": {"kubernetes.io/config.source": "file", "kubernetes.io/config.hash": CONFIG_HASH, "kubernetes.io/config.mirror": CONFIG_HASH,
                        **annotations},
        "ownerReferences": [{**node, "controller": True}],
    }
    container = {"name": component, "image": f"{component}:1", "resources": resources, "command": command}
    spec = {"nodeName": node["name"], "hostNetwork": True, "containers": [container]}
    plane.call(port, "POST", PODS, {"metadata": metadata, "spec": spec})
    plane.call(port, "PATCH", f"{PODS}/{name}/status", {"status": {"phase": "Running", "hostIP": "127.0.0.1", "podIP": "127.0.0.1"}})
