#!/usr/bin/env python3
"""Deletes 24 namespaces at once in a cluster with 60 CRDs, and prints one JSON row per side and round."""
import argparse
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from binload import Client, Json, config_maps

NAMESPACES = 24
CRDS = 60
MAPS_EACH = 5


def definition(number: int) -> Json:
    group, plural = f"g{number % 12}.example.com", f"things{number}"
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
    return {"metadata": {"name": f"{plural}.{group}"}, "spec": {
        "group": group, "scope": "Namespaced", "versions": [version],
        "names": {"plural": plural, "kind": f"Thing{number}"}}}


def install(admin: Client) -> None:
    definitions = [definition(number) for number in range(CRDS)]
    for item in definitions:
        admin.send("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", item)
    for item in definitions:
        # The first list starts the apiserver's cache, as a cluster's controllers would have.
        path = f"/apis/{item['spec']['group']}/v1/{item['spec']['names']['plural']}"
        for _ in range(600):
            admin.connection.request("GET", path)
            response = admin.connection.getresponse()
            response.read()
            if response.status == 200:
                break
            time.sleep(0.1)
        else:
            raise SystemExit(f"{path} is not served")


def fill(admin: Client, name: str, number: int) -> None:
    """A namespace with ConfigMaps and one custom resource."""
    admin.send("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    for item in config_maps(MAPS_EACH):
        admin.send("POST", f"/api/v1/namespaces/{name}/configmaps", item)
    spec = definition(number)["spec"]
    admin.send("POST", f"/apis/{spec['group']}/v1/namespaces/{name}/{spec['names']['plural']}",
               {"apiVersion": f"{spec['group']}/v1", "kind": spec["names"]["kind"], "metadata": {"name": "one"}})


def prune(directory: Path, port: int, names: list[str]) -> float:
    """The seconds from the first request to the last response."""
    start = threading.Barrier(len(names))

    def delete(name: str) -> tuple[float, float]:
        client = Client(directory, port)
        client.connection.connect()
        start.wait()
        began = time.perf_counter()
        client.send("DELETE", f"/api/v1/namespaces/{name}")
        return began, time.perf_counter()

    with ThreadPoolExecutor(len(names)) as pool:
        times = list(pool.map(delete, names))
    return max(it[1] for it in times) - min(it[0] for it in times)


def saved_objects(directory: Path) -> int:
    files = (directory / "pruning/state/bin/origin").iterdir()
    return sum(json.loads(it.read_bytes().splitlines()[-1])["end"]["objects"] for it in files)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    for option in ("apiserver", "sluice", "rounds"):
        parser.add_argument(f"--{option}", type=int, required=True)
    args = parser.parse_args()
    admin = Client(args.directory, args.apiserver)
    install(admin)
    for turn in range(args.rounds):
        for label, port in (("direct", args.apiserver), ("sluice", args.sluice)):
            names = [f"{label}-{turn}-{number}" for number in range(NAMESPACES)]
            for number, name in enumerate(names):
                fill(admin, name, number)
            seconds = prune(args.directory, port, names)
            print(json.dumps({"case": "prune 24 namespaces", "label": label, "p50_ms": round(seconds * 1000, 3)}), flush=True)
        saved, expected = saved_objects(args.directory), (turn + 1) * NAMESPACES * (MAPS_EACH + 2)
        if saved != expected:
            raise SystemExit(f"{saved} of {expected} objects were saved")


if __name__ == "__main__":
    main()
