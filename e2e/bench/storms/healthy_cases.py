"""The batches of healthy requests, and how long each may take through a gateway."""

import json
from dataclasses import dataclass, replace

from contents import CUSTOM, LEASES, custom_object, pod, random_text
from crowds import Step, get, patch, post

NAMESPACE = "work"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
RATIO_MAX, BINNED_RATIO_MAX = 1.5, 2
REQUEST_ALLOWANCE_MS, BURST_ALLOWANCE_MS = 2, 1000


@dataclass
class Objects:
    """A collection, and the template of its objects."""

    path: str
    body: dict[str, object]
    # The number of different values of `{item}` in the template.
    modulo: int = 1

    def create(self) -> Step:
        return post(self.path, self.body, self.modulo)

    def delete(self) -> Step:
        return Step("DELETE", self.path + "/item-{round}")

    def delete_at_once(self) -> Step:
        """No kubelet would finish the graceful deletion of a pod, which a later round creates again."""
        return Step("DELETE", self.path + "/item-{round}?gracePeriodSeconds=0")


@dataclass
class Case:
    name: str
    objects: Objects
    step: Step
    requests: int
    clients: int = 1
    # Those of each client. An apiserver allows 100 streams, and more would need another connection.
    workers: int = 1
    # How many of the objects exist when the batch begins.
    stored: int = 0
    is_binned: bool = False
    is_distant: bool = False
    # Its clients pause between requests and connect anew for each, so it is judged by its median request.
    is_polling: bool = False
    expects_not_found: bool = False
    # The delay of a webhook that reviews each update.
    webhook_seconds: float = 0
    # One client sends it twice before the batch, the same way.
    prelude: Step | None = None
    # It precedes each request, and counts towards the time.
    other_write: Step | None = None
    # Its batch outlasts the apiserver's timeout, so its clients repeat requests. A gateway is warm for most of it, and gets no second one.
    is_long: bool = False

    def steps(self) -> list[Step]:
        return [self.other_write, self.step] if self.other_write else [self.step]

    def limit_ms(self, direct_ms: float) -> float:
        concurrency = self.clients * self.workers
        requests_in_turn = 1 if self.is_polling else len(self.steps()) * self.requests / concurrency
        is_burst = "watch=" in self.step.path and concurrency > 1
        ratio = BINNED_RATIO_MAX if self.is_binned else RATIO_MAX
        return ratio * direct_ms + REQUEST_ALLOWANCE_MS * requests_in_turn + BURST_ALLOWANCE_MS * is_burst


def config_maps(kilobytes: int) -> Objects:
    """One long string, which is cheap for an apiserver."""
    body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "item-{round}"}, "data": {"a": random_text(1000 * kilobytes)}}
    return Objects(f"{CORE}/configmaps", dict(body))


def workflows(kilobytes: int) -> Objects:
    """Many small fields, which are expensive."""
    steps = [{"phase": "Running", "id": random_text(32), "inputs": [random_text(18)]} for _ in range(10 * kilobytes)]
    return Objects(f"{CUSTOM}/namespaces/{NAMESPACE}/workflows", custom_object("Workflow", "item-{round}", {"steps": steps}))


def case(verb: str, name: str, objects: Objects, requests: int, clients: int = 1, stored: int = 0) -> Case:
    """Unless `stored` is given, each request has an object of its own."""
    stored = 0 if verb == "create" else stored or requests
    one = objects.path + "/item-{item}"
    changed = {**objects.body, "metadata": {"name": "item-{item}", "labels": {"round": "{round}"}}}
    steps = {
        "create": objects.create(),
        "get": get(one, modulo=stored),
        "list": get(objects.path),
        "update": Step("PUT", one, json.dumps(changed), {"Content-Type": "application/json"}, stored),
        "patch": patch(one, {"metadata": changed["metadata"]}, stored),
        "apply": patch(one + "?fieldManager=bench", changed, stored, "application/apply-patch+yaml"),
        "delete": objects.delete(),
        "deletecollection": Step("DELETE", objects.path),
        # Initial events come in the order of their names.
        "watch": get(objects.path + "?watch=1", until=f'"item-{max(map(str, range(stored)), default="")}"'),
        "stream": get(objects.path + "?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true",
                      until="k8s.io/initial-events-end"),
    }
    return Case(f"{verb}-{name}-x{clients}", objects, steps[verb], requests, clients, stored=stored, is_binned=verb.startswith("delete"))


def empty_watches(name: str, count: int, resources: dict[str, str]) -> Case:
    """One program watches these resources of each API from no version, in many namespaces."""
    paths = [f"{api}/namespaces/empty-{number}/{resource}" for number in range(count)
             for api, names in resources.items() for resource in names.split()]
    step = Step("GET", "{choice}?watch=1", choices=paths[:count])
    return Case(f"watch-empty-{name}-x{count}", config_maps(1), step, count, clients=count // 60, workers=60)


def shared(name: str, step: Step, requests: int, webhook_seconds: float) -> Case:
    """50 clients write one object."""
    return Case(f"shared-{name}-x50", workflows(1), step, requests, clients=50, stored=1, webhook_seconds=webhook_seconds)


def distant(near: Case) -> Case:
    return replace(near, name=f"distant-{near.name}", is_distant=True)


# Without a node, a pod is deleted at once.
UNSCHEDULED_PODS = Objects(f"{CORE}/pods", {"metadata": {"name": "item-{round}"}, "spec": {"containers": [{"name": "main", "image": "app:1"}]}})
PODS = Objects(f"{CORE}/pods", {**pod(), "metadata": {"name": "item-{round}", "labels": {"app": "app-{item}"}}}, modulo=100)
MANY_RESOURCES = {
    "/api/v1": "configmaps secrets pods services serviceaccounts persistentvolumeclaims resourcequotas limitranges",
    "/apis/apps/v1": "deployments replicasets statefulsets daemonsets controllerrevisions",
    "/apis/batch/v1": "jobs cronjobs",
    "/apis/networking.k8s.io/v1": "ingresses networkpolicies",
    "/apis/rbac.authorization.k8s.io/v1": "roles rolebindings",
    CUSTOM: "workflows",
}
SHARED_OBJECT = workflows(1).path + "/item-0"
OWN_ENTRY = patch(SHARED_OBJECT, {"status": {"entry-{round}": "done"}})
# It moves the cluster's revision, so that only a bookmark can prove the feed of another resource current.
LEASE_RENEWAL = patch(f"{LEASES}/{NAMESPACE}/leases/leader?fieldManager=bench", content_type="application/apply-patch+yaml",
                      body={"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "leader"}, "spec": {"holderIdentity": "{round}"}})
CASES = [
    case("create", "configmap-1k", config_maps(1), 100),
    case("create", "configmap-750k", config_maps(750), 60, clients=60),
    case("create", "custom-30k", workflows(30), 100, clients=50),
    case("create", "custom-750k", workflows(750), 4),
    case("get", "configmap-1k", config_maps(1), 300, stored=10),
    case("get", "configmap-750k", config_maps(750), 100, clients=50, stored=5),
    case("get", "custom-30k", workflows(30), 300, clients=50, stored=10),
    case("list", "configmap-1k", config_maps(1), 10, stored=100),
    case("list", "custom-30k", workflows(30), 50, clients=50, stored=10),
    replace(case("list", "quiet-10m", config_maps(750), 5, stored=14), other_write=LEASE_RENEWAL),
    case("update", "configmap-30k", config_maps(30), 200, clients=50, stored=100),
    case("patch", "custom-1k", workflows(1), 300, clients=50, stored=100),
    case("patch", "configmap-750k", config_maps(750), 10, stored=2),
    case("apply", "custom-30k", workflows(30), 20, stored=5),
    case("delete", "configmap-1k", config_maps(1), 100),
    case("delete", "custom-30k", workflows(30), 50, clients=50),
    case("deletecollection", "configmap-1k", config_maps(1), 1, stored=200),
    case("watch", "configmap-1k", config_maps(1), 20, stored=100),
    case("watch", "custom-30k", workflows(30), 50, clients=50, stored=10),
    case("stream", "configmap-1k", config_maps(1), 50, clients=50, stored=100),
    empty_watches("custom", 240, {CUSTOM: "workflows"}),
    empty_watches("kinds", 240, MANY_RESOURCES),
    empty_watches("kinds", 1500, MANY_RESOURCES),
    Case("poll-pods-x600", PODS, get(PODS.path + "?labelSelector=app%3Dapp-{item}", modulo=PODS.modulo), 1800, clients=600, stored=2000,
         is_polling=True),
    shared("unchanged", patch(SHARED_OBJECT, {"metadata": {"name": "item-0"}}), 100, webhook_seconds=0.3),
    replace(shared("dry-runs", replace(OWN_ENTRY, path=SHARED_OBJECT + "?dryRun=All"), 100, webhook_seconds=0.3), prelude=OWN_ENTRY),
    replace(shared("changes", OWN_ENTRY, 50, webhook_seconds=2), is_long=True),
    distant(case("create", "configmap-1k", config_maps(1), 300, clients=50)),
    distant(case("create", "configmap-750k", config_maps(750), 60, clients=60)),
    distant(case("delete", "configmap-1k", config_maps(1), 300, clients=50)),
    distant(replace(case("delete", "pod", UNSCHEDULED_PODS, 300, clients=50), is_binned=False)),
    distant(replace(case("get", "missing", config_maps(1), 300, clients=50), stored=0, expects_not_found=True)),
]
