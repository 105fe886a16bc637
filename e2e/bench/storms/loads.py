"""The storms, and the bystanders that show their harm. README.md describes each."""

from collections.abc import Callable
from dataclasses import replace

from contents import (
    ACCOUNTS,
    APPLICATIONS,
    CUSTOM,
    ENDPOINTS,
    GROUP,
    LEASES,
    WORKFLOWS,
    definition,
    random_text,
    workflow,
)
from crowds import Crowd, Step, get, patch, post
from fixtures import FLOODED_LEASES, MEDIUM_WORKFLOWS
from tokens import Tokens

TABLE = {"Accept": "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"}
METADATA = {"Accept": "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"}
GZIP = {"Accept-Encoding": "gzip"}
ALL_ENDPOINTS = f"{CUSTOM}/endpoints"
ALL_WORKFLOWS = f"{CUSTOM}/namespaces/data/workflows"
ONE_WORKFLOW = ALL_WORKFLOWS + "/workflow-{item}"
WATCH_AFTER_LIST = get(ALL_ENDPOINTS + "?watch=1&allowWatchBookmarks=true&resourceVersion={version}")
UNCHANGED_STATUS = patch(ONE_WORKFLOW, {"status": {"nodes": {"step-0": {"phase": "Running"}}}}, WORKFLOWS)
CHANGED_STATUS = patch(ONE_WORKFLOW, {"status": {"round": "changed-{round}"}}, WORKFLOWS)
# The first apply of an object changes it. Few objects keep that growth of the watch cache small.
APPLIED_WORKFLOWS = 20

Storm = Callable[[Tokens], list[Crowd]]


def agents(tokens: Tokens, *steps: Step) -> list[Crowd]:
    return [Crowd("agent", list(steps), clients=300, tokens=tokens.of_jobs(300), spread=5)]


def controller(tokens: Tokens, step: Step) -> list[Crowd]:
    return [Crowd("controller", [step], workers=200, tokens=tokens.of_jobs(1), spread=1)]


def metadata_only(step: Step) -> Step:
    return replace(step, headers={**step.headers, **METADATA})


def create_event(message_length: int) -> Step:
    event = {"metadata": {"generateName": "event-"}, "involvedObject": {"kind": "Pod", "namespace": "storm", "name": "pod-{worker}"},
             "reason": "Failed", "message": random_text(message_length)}
    return post("/api/v1/namespaces/storm/events", event)


def agents_list(tokens: Tokens) -> list[Crowd]:
    return agents(tokens, get(ALL_ENDPOINTS + "?resourceVersion=0"), WATCH_AFTER_LIST)


def agents_stream(tokens: Tokens) -> list[Crowd]:
    query = "?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true"
    return agents(tokens, get(ALL_ENDPOINTS + query, until="k8s.io/initial-events-end"))


def first_watches(tokens: Tokens) -> list[Crowd]:
    return agents(tokens, get(ALL_ENDPOINTS + "?watch=1", until=f'"endpoint-{ENDPOINTS - 1}"'))


def pollers(tokens: Tokens) -> list[Crowd]:
    return [Crowd("proxy", [get(ALL_ENDPOINTS)], clients=180, tokens=tokens.of_jobs(180), spread=3, pause=3)]


def helm_lists(tokens: Tokens) -> list[Crowd]:
    releases = get("/api/v1/secrets?labelSelector=owner%3Dhelm")
    return [Crowd("helm", [releases], clients=100, tokens=tokens.of_jobs(100, ACCOUNTS), spread=3, pause=1)]


def kubectl_loops(tokens: Tokens) -> list[Crowd]:
    pods = get("/api/v1/pods?limit=500", TABLE)
    return [Crowd("kubectl", [pods], clients=100, tokens=tokens.of_jobs(100, ACCOUNTS), spread=3, pause=1)]


def slow_readers(tokens: Tokens) -> list[Crowd]:
    return [Crowd("agent", [get("/api/v1/pods")], clients=200, tokens=tokens.of_jobs(200), spread=5, read_rate=200_000)]


def selector_polls(tokens: Tokens) -> list[Crowd]:
    own_pods = get("/api/v1/namespaces/data/pods?labelSelector=app%3Dapp-{item}", modulo=APPLICATIONS)
    return [Crowd("task", [own_pods], clients=600, tokens=tokens.of_jobs(600), spread=3, pause=1, reconnects=True)]


def fan_out(tokens: Tokens) -> list[Crowd]:
    # This list is empty, and only gives the watch its resource version.
    empty_list = get(f"{CUSTOM}/namespaces/tenant/endpoints?resourceVersion=0")
    labels = {"round": random_text(6) + "-{round}"}
    relabel = patch(CUSTOM + "/namespaces/data/endpoints/endpoint-{item}", {"metadata": {"labels": labels}}, ENDPOINTS)
    return [Crowd("agent", [empty_list, WATCH_AFTER_LIST], clients=500, tokens=tokens.of_jobs(500), spread=3),
            Crowd("controller", [relabel], workers=20, tokens=tokens.of_account("storm", "job-1"), spread=10)]


def large_writes(tokens: Tokens) -> list[Crowd]:
    return controller(tokens, UNCHANGED_STATUS)


def large_gets(tokens: Tokens) -> list[Crowd]:
    own_workflow = get(ONE_WORKFLOW, modulo=WORKFLOWS)
    return [Crowd("step", [own_workflow], clients=600, tokens=tokens.of_jobs(600, ACCOUNTS), spread=3, pause=0.5)]


def schema_downloads(tokens: Tokens) -> list[Crowd]:
    documents = [get("/openapi/v2", GZIP), get("/openapi/v3/api/v1", GZIP)]
    return [Crowd("job", documents, clients=300, tokens=tokens.of_jobs(300, ACCOUNTS), spread=3, pause=1, reconnects=True)]


def event_flood(tokens: Tokens) -> list[Crowd]:
    return [Crowd("job", [create_event(500)], clients=300, workers=3, tokens=tokens.of_jobs(300, ACCOUNTS), spread=3)]


def large_changes(tokens: Tokens) -> list[Crowd]:
    return controller(tokens, CHANGED_STATUS)


def crd_applies(tokens: Tokens) -> list[Crowd]:
    options = {f"key{number}": {"type": "string"} for number in range(6)}
    sections = {f"field{number}": {"type": "object", "description": random_text(200), "properties": options} for number in range(700)}
    path = f"/apis/apiextensions.k8s.io/v1/customresourcedefinitions/thing{{item}}s.{GROUP}?fieldManager=deploy&dryRun=All"
    compare = patch(path, definition("Thing{item}", sections), 50, "application/apply-patch+yaml")
    return [Crowd("pipeline", [compare], clients=100, workers=2, tokens=tokens.of_jobs(100, ACCOUNTS), spread=1)]


def metadata_patches(tokens: Tokens) -> list[Crowd]:
    return controller(tokens, metadata_only(UNCHANGED_STATUS))


def lease_flood(tokens: Tokens) -> list[Crowd]:
    renew = patch(LEASES + "/storm/leases/pod-{worker}", {"spec": {"holderIdentity": "{round}"}})
    return [Crowd("job", [renew], clients=FLOODED_LEASES, tokens=tokens.of_jobs(FLOODED_LEASES, ACCOUNTS), spread=3)]


def hung_webhook(tokens: Tokens) -> list[Crowd]:
    pod = {"metadata": {"generateName": "task-"}, "spec": {"containers": [{"name": "main", "image": "app:1"}]}}
    create = post("/api/v1/namespaces/storm/pods", pod)
    return [Crowd("runner", [create], clients=100, workers=8, tokens=tokens.of_jobs(100, ACCOUNTS), spread=3)]


def stalled_watches(tokens: Tokens) -> list[Crowd]:
    all_events = get("/api/v1/events?watch=1")
    return [Crowd("agent", [all_events], clients=100, tokens=tokens.of_jobs(100), spread=3, read_rate=20_000),
            Crowd("autoscaler", [create_event(76_000)], workers=10, tokens=tokens.of_account("storm", "job-1"), spread=3, pause=0.5)]


def shared_object(tokens: Tokens) -> list[Crowd]:
    return agents(tokens, patch(f"{CUSTOM}/namespaces/data/endpoints/endpoint-0", {"status": {"node-{worker}": "{round}"}}))


def large_creates(tokens: Tokens) -> list[Crowd]:
    return controller(tokens, post(ALL_WORKFLOWS + "?dryRun=All", workflow("created-{round}")))


def stored_creates(tokens: Tokens) -> list[Crowd]:
    return controller(tokens, post(ALL_WORKFLOWS, workflow("created-{round}")))


def large_applies(tokens: Tokens) -> list[Crowd]:
    manifest = workflow("applied-{item}", round_text="0")
    path = ALL_WORKFLOWS + "/applied-{item}?fieldManager=controller&force=true"
    return controller(tokens, patch(path, manifest, APPLIED_WORKFLOWS, "application/apply-patch+yaml"))


def admin_script(_: Tokens) -> list[Crowd]:
    return [Crowd("script", [UNCHANGED_STATUS], clients=200, certificate="script", spread=1)]


def medium_changes(tokens: Tokens) -> list[Crowd]:
    return controller(tokens, replace(CHANGED_STATUS, path=MEDIUM_WORKFLOWS + "/workflow-{item}"))


def account_changes(tokens: Tokens) -> list[Crowd]:
    return [Crowd("controller", [CHANGED_STATUS], clients=100, workers=2, tokens=tokens.of_jobs(100, ACCOUNTS), spread=1)]


def metadata_changes(tokens: Tokens) -> list[Crowd]:
    return controller(tokens, metadata_only(CHANGED_STATUS))


def bystanders(tokens: Tokens) -> list[Crowd]:
    def bystander(name: str, steps: list[Step], certificate: str = "", account: str = "") -> Crowd:
        own_tokens = tokens.of_account("tenant", account) if account else []
        return Crowd(name, steps, tokens=own_tokens, certificate=certificate, pause=0.5, timeout=10, backs_off=False)

    renewal = {"spec": {"holderIdentity": "{round}"}}
    config_maps = "/api/v1/namespaces/tenant/configmaps"
    config_map = config_maps + "/work-{round}"
    work = [post(config_maps, {"metadata": {"name": "work-{round}"}}), patch(config_map, {"data": {"a": "b"}}),
            get(config_map), get(config_maps), Step("DELETE", config_map)]
    return [
        bystander("node", [patch(f"{LEASES}/kube-node-lease/leases/node-0", renewal)], certificate="node"),
        bystander("leader", [patch(f"{LEASES}/tenant/leases/leader", renewal)], account="leader"),
        bystander("tenant", work, account="app"),
        bystander("admin", [get("/api/v1/namespaces?limit=500", TABLE)], certificate="admin"),
    ]


def by_name(*storms: Storm) -> dict[str, Storm]:
    return {storm.__name__.replace("_", "-"): storm for storm in storms}


DEFAULT_STORMS = by_name(agents_list, agents_stream, first_watches, pollers, helm_lists, kubectl_loops, slow_readers,
                         selector_polls, fan_out, large_writes, large_gets, schema_downloads, event_flood,
                         large_changes, crd_applies, metadata_patches, lease_flood, shared_object)
# No apiserver survives these at their direct rate, so they are judged by what they store.
STORING_STORMS = by_name(large_changes, medium_changes, account_changes, metadata_changes, stored_creates)
# The default policy does not stop these. They are for trying an operator's rule.
UNSTOPPED_STORMS = by_name(hung_webhook, stalled_watches)
STORMS = DEFAULT_STORMS | STORING_STORMS | UNSTOPPED_STORMS | by_name(large_creates, large_applies, admin_script)
