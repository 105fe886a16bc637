#!/usr/bin/env python3
"""Medians over rounds of each row, and Sluice's ratio to each peer. Reads the rows of run.sh.

The ratio of an axis is the median of the ratios of each round: peers and we took turns within it.
"""
import collections
import json
import statistics
import sys

# The store's axes: case, field, name, at most, goal. A ratio is ours over etcd's; "ours" is a figure of ours alone.
CPU, P50 = "cpu_us", "p50_ms"
AXES = [
    ("create, 100 clients", CPU, "CPU", 0.42, 0.2),
    ("create, 300 clients", CPU, "CPU", 0.42, 0.2),
    ("update, 100 clients", CPU, "CPU", 0.42, 0.2),
    ("update, 300 clients", CPU, "CPU", 0.42, 0.2),
    ("create, 100 clients", P50, "p50", 0.5, 0.33),
    ("create, 300 clients", P50, "p50", 0.5, 0.33),
    ("update, 100 clients", P50, "p50", 0.5, 0.33),
    ("update, 300 clients", P50, "p50", 0.5, 0.33),
    ("update at 1,000/s", CPU, "CPU", None, None),
    ("update at 1,000/s", P50, "p50", None, None),
    ("get, 100 clients", CPU, "CPU", 0.5, 0.3),
    ("put, 1 client", P50, "p50", 0.67, "the sync and a round trip"),
    ("range limit 500 in 118k", CPU, "CPU", 1 / 40, 1 / 100),
    ("count of 200k", P50, "ours", 0.1, None),
    ("get, 1 client", P50, "p50", None, None),
    ("count of 200k", CPU, "CPU", None, None),
    ("watch, single", "server_cpu_us_per_event", "CPU an event", 0.5, 0.33),
    ("watch, batched", "server_cpu_us_per_event", "CPU an event", 0.5, 0.33),
    ("list, busy store", P50, "ours", 2, 0.8),
    ("list, busy store", "p99_ms", "p99", None, None),
    ("list, busy, each 250 ms", P50, "p50", None, None),
    ("list, quiet store", P50, "p50", None, None),
    ("memory of 1000000 keys", "rss_mib", "RSS", 0.5, None),
    ("memory of 1000000 keys", "restart_s", "restart", 0.2, None),
    ("1000000 keys, limited", "rss_mib", "RSS", 0.5, None),
    ("1000000 keys, limited", "restart_s", "restart", 0.2, None),
]

# What a case costs beside another: both, field, how they are compared, at most.
BESIDE = [
    ("1,000/s, compacting", "1,000/s, old versions", "p99_ms", "p99 over", 1.5),
    ("count of 200k", "get, 1 client", P50, "p50 less", 0.1),
]

# In front of a real kube-apiserver, Sluice's CPU per operation over HAProxy's: at most, and the goal.
APISERVER = ["apiserver GET", "apiserver LIST", "apiserver watch"]
APISERVER_MAX, APISERVER_GOAL = 1.2, 1.0

# The CPU of a gateway that observes, over one that only forwards: at most.
OBSERVING_MAX = 1.5

# Latency that Sluice adds in front of the nginx origin: case, over whom, field, name.
ADDED = [
    ("h2 at 5000/s", "haproxy", P50, "p50 over haproxy"),
    ("h2 at 5000/s", "haproxy", "p99_ms", "p99 over haproxy"),
    ("h2 at 5000/s", "direct", P50, "p50 over direct"),
    ("h2 at 5000/s", "direct", "p99_ms", "p99 over direct"),
]

# How many times less CPU a read from the watch cache takes than a direct one: required, and the goal.
CACHE = [
    ("cache LIST json", 12, 25),
    ("cache LIST consistent", 10, 25),
    ("cache LIST protobuf", 6, 12),
    ("cache LIST gzip", None, None),
    ("cache LIST label", 12, 30),
    ("cache GET", 5, 10),
    ("cache watch", 3, 10),
]

# The cache's other limits: case, field, unit, at most.
CACHE_LIMITS = [
    ("barrier, quiet", "added_ms", "ms added at the median", 2),
    ("barrier, after a write", "added_ms", "ms added at the median", 2),
    ("cache memory", "rss_per_object_byte", "x the objects' bytes, by RSS", 1.5),
    ("memory, small pages", "rss_per_object_byte", "x the objects' bytes, by RSS", 1.5),
    ("memory at 10x the pods", "rss_per_object_byte", "x the objects' bytes, by RSS", 1.5),
    ("cache memory", "held_per_object_byte", "x the objects' bytes, as reported", 1.5),
    ("small consistent LIST", "added_ms", "ms above direct at the median", 5),
    ("memory under pressure", "grown_per_limit", "x memoryLimit, by peak RSS", 1.5),
    ("stalled LIST", "kib_each", "KiB each", 256),
    ("idle watcher", "kib_each", "KiB each", 8),
]

rows = collections.defaultdict(list)
for line in open(sys.argv[1]):
    row = json.loads(line)
    case = row.get("case") or f"{row['proto']} at {row['asked']}/s".replace("max/s", "saturation")
    rows[case, row["label"]].append(row)


def values(case, who, field):
    return [row.get(field) for row in rows.get((case, who), [])]


def median(case, who, field):
    known = [value for value in values(case, who, field) if value is not None]
    return statistics.median(known) if known else None


def ratio(case, who, field):
    """Median over rounds of ours over theirs, with the least and the greatest."""
    pairs = zip(values(case, "sluice", field), values(case, who, field))
    ratios = sorted(ours / theirs for ours, theirs in pairs if ours is not None and theirs)
    return (statistics.median(ratios), ratios[0], ratios[-1]) if ratios else None


def figure(value, digits=2):
    if value is None or isinstance(value, str):
        return value or "-"
    return f"{value:.{digits}f}" if value >= 0.095 else f"{value:.3f}"


def table():
    print(f"{'case':<26}{'who':<9}{'ops/s':>10}{'p50 ms':>9}{'p99 ms':>9}{'CPU us':>9}{'client':>8}{'RSS MiB':>9}{'errors':>7}")
    for case, who in rows:
        cpu = "server_cpu_us_per_event" if median(case, who, "events") else "cpu_us"
        own = "own_cpu_us_per_event" if median(case, who, "events") else "own_cpu_us_per_op"
        latency = ("deliver_p50_ms", "deliver_p99_ms") if median(case, who, "events") else ("p50_ms", "p99_ms")
        rate = "events_per_s" if median(case, who, "events") else "rate"
        rss = median(case, who, "rss_mib") or median(case, who, "server_rss_mib")
        shown = [median(case, who, field) for field in (rate, *latency, cpu, own)]
        faults = ("errors", "bad_status", "failed", "compare_failed", "watchers_ended")
        errors = sum(row.get(fault) or 0 for row in rows[case, who] for fault in faults)
        lost = sum((row.get("events_expected") or 0) - (row.get("events") or 0) for row in rows[case, who])
        cells = [figure(value) for value in shown]
        print(f"{case:<26}{who:<9}{cells[0]:>10}{cells[1]:>9}{cells[2]:>9}{cells[3]:>9}{cells[4]:>8}"
              f"{figure(rss, 0):>9}{errors + lost:>7}")


def store():
    print("\nThe store, Sluice over etcd (median of the rounds' ratios, least to greatest):")
    print(f"{'axis':<26}{'of':<14}{'etcd':>10}{'sluice':>10}{'ratio':>8}{'range':>14}{'at most':>9}{'goal':>7}  verdict")
    for case, field, name, most, goal in AXES:
        ours, theirs = median(case, "sluice", field), median(case, "etcd", field)
        if ours is None:
            continue
        found = ratio(case, "etcd", field)
        counted = ours if name == "ours" else found and found[0]
        verdict = "-"
        if counted is not None and most is not None:
            verdict = "over" if counted > most else "ok"
            if verdict == "ok" and isinstance(goal, float):
                verdict = "goal" if counted <= goal else "ok"
        span = f"{figure(found[1])}-{figure(found[2])}" if found else "-"
        if name == "ours":
            name = "p50 ms, alone"
        aim = figure(goal) if isinstance(goal, float) else "-"
        print(f"{case:<26}{name:<14}{figure(theirs):>10}{figure(ours, 3 if name.startswith('p50 ms') else 2):>10}"
              f"{figure(found and found[0]):>8}{span:>14}{figure(most):>9}{aim:>7}  {verdict}")


def beside():
    print("\nOne case beside another of the same server (median of the rounds):")
    for case, other, field, name, most in BESIDE:
        for who in ("etcd", "sluice"):
            pairs = [(a, b) for a, b in zip(values(case, who, field), values(other, who, field)) if a is not None and b]
            if not pairs:
                continue
            found = statistics.median(a - b if name.endswith("less") else a / b for a, b in pairs)
            verdict = "" if who == "etcd" else f"at most {figure(most)}: {'over' if found > most else 'ok'}"
            print(f"  {case:<22}{name} {other:<24}{who:<8}{figure(found, 3):>9}  {verdict}")


def gateway():
    print("\nSluice over a peer (median of the rounds, least to greatest; less CPU is better):")
    for case, who in rows:
        found, rate = ratio(case, who, "cpu_us"), ratio(case, who, "rate")
        if who not in ("haproxy", "nginx", "envoy", "baseline") or not (found and rate):
            continue
        verdict = ""
        if case in APISERVER:
            word = "goal" if found[0] <= APISERVER_GOAL else "ok" if found[0] <= APISERVER_MAX else "over"
            if any(values(case, who, "errors") + values(case, "sluice", "errors")):
                word = "invalid, the run had errors"
            verdict = f"   at most {APISERVER_MAX}x, goal {APISERVER_GOAL}x: {word}"
        print(f"  {case:<22}{who:<10}CPU {found[0]:.2f}x ({found[1]:.2f}-{found[2]:.2f})   rate {rate[0]:.2f}x{verdict}")
    for case, other, field, name in ADDED:
        pairs = zip(values(case, "sluice", field), values(case, other, field))
        if added := sorted(a - b for a, b in pairs if a is not None and b is not None):
            print(f"  {case:<22}{name} {statistics.median(added):+.3f} ms ({added[0]:+.3f} to {added[-1]:+.3f})")
    if idle := [f"{who} {median(case, who, 'idle_kib')}" for case, who in rows if case == "new connection"]:
        print(f"\nKiB per idle HTTP/2 connection (one round): {', '.join(idle)}")


def cache_verdict(case: str, verdict: str) -> str:
    """A row counts only if nothing failed and the cache served every read that it must."""
    errors = sum(n or 0 for who in ("direct", "sluice") for n in values(case, who, "errors"))
    forwarded = sum(n or 0 for n in values(case, "sluice", "forwarded"))
    if case == "cache LIST consistent":
        # Its first readers are alone, and so are forwarded. The row includes their CPU.
        forwarded = 0
    return f"invalid: {errors} errors, {forwarded} forwarded" if errors or forwarded else verdict


def cache_reads() -> None:
    print("\nThe watch cache: CPU us per operation of etcd, apiserver and gateway together (medians of the rounds):")
    print(f"{'read':<24}{'direct':>11}{'cached':>11}{'gateway':>11}{'times less':>12}{'range':>14}{'required':>10}{'goal':>6}  verdict")
    for case, required, goal in CACHE:
        if not (found := ratio(case, "direct", CPU)):
            continue
        less, span = 1 / found[0], f"{1 / found[2]:.1f}-{1 / found[1]:.1f}"
        verdict = "-" if required is None else "goal" if less >= goal else "ok" if less >= required else "short"
        costs = median(case, "direct", CPU), median(case, "sluice", CPU), median(case, "sluice", "pid_cpu_us")
        print(f"{case:<24}{''.join(f'{cost:>11.1f}' for cost in costs)}{less:>12.1f}{span:>14}"
              f"{required or '-':>10}{goal or '-':>6}  {cache_verdict(case, verdict)}")


def cache_limits() -> None:
    lines = []
    for case, field, unit, most in CACHE_LIMITS:
        if (found := median(case, "sluice", field)) is not None:
            verdict = cache_verdict(case, "over" if found > most else "ok")
            lines.append(f"{case:<24}{found:>9.2f} {unit:<36}at most {most}: {verdict}")
    sizes = [case for case, who in rows if case.startswith("cache at ") and who == "sluice"]
    costs = [median(case, "sluice", CPU) * 1000 / median(case, "sluice", "bytes") for case in sizes]
    for case, cost in zip(sizes, costs):
        lines.append(f"{case:<24}{cost:>9.2f} {'ns of CPU per byte':<36}{cache_verdict(case, f'{cost / costs[0]:.2f}x the first')}")
    if lines:
        print("\nThe watch cache's limits:", *lines, sep="\n  ")


def storms() -> None:
    lines = []
    for case in ("storm, settled", "storm, early"):
        lease, memory = ratio(case, "direct", "lease_p99_ms"), ratio(case, "direct", "peak_mib")
        if lease and memory:
            errors, lists = sum(values(case, "sluice", "errors")), sum(values(case, "sluice", "lists"))
            verdict = "ok" if lease[0] <= 0.1 and memory[0] <= 0.5 and lists and not errors else "missed"
            lines.append(f"{case}: lease p99 {1 / lease[0]:.1f}x lower (10 required, goal 30), apiserver peak {memory[0]:.2f}x "
                         f"(at most 0.5), {errors} heartbeats or bystanders failed, {lists} lists served: {verdict}")
    if minutes := values("storm, long", "sluice", "lease_p99_ms"):
        lines.append(f"storm, long: lease p99 ms by minute {minutes}; peak MiB {values('storm, long', 'sluice', 'peak_mib')}; "
                     f"normal {median('storm, long', 'sluice', 'recovery_s')} s after its end (at most 10)")
    if cost := ratio("GET with overload policy", "unprotected", CPU):
        lines.append(f"CPU per GET {cost[0]:.3f}x ({cost[1]:.2f}-{cost[2]:.2f}) of that without the policy (at most 1.05)")
    if lines:
        print("\nOverload protection:", *lines, sep="\n  ")


def observing() -> None:
    lines = []
    for case, who in rows:
        if who == "forwarding" and (found := ratio(case, who, CPU)):
            verdict = "over" if found[0] > OBSERVING_MAX else "ok"
            if any(values(case, who, "errors") + values(case, "sluice", "errors")):
                verdict = "invalid, the run had errors"
            lines.append(f"{case:<26}{found[0]:.2f}x ({found[1]:.2f}-{found[2]:.2f})   at most {OBSERVING_MAX}x: {verdict}")
    if lines:
        print("\nThe gateway's CPU per operation when observing, over plain forwarding:", *lines, sep="\n  ")


table()
storms()
observing()
if any((case, "direct") in rows for case, _, _ in CACHE):
    cache_reads()
cache_limits()
labels = {who for _, who in rows}
if "etcd" in labels:
    store()
    beside()
if labels & {"haproxy", "nginx", "envoy"}:
    gateway()
if guarded := ratio("GET with guards", "unguarded", CPU):
    print(f"\nGuards: CPU per GET {guarded[0]:.2f}x ({guarded[1]:.2f}-{guarded[2]:.2f}) of that without guards")
if (decision := median("budget among 10,000", "sluice", "p99_ms")) is not None:
    print(f"Guards: budget decision {decision:.3f} ms at p99, at most 1: {'over' if decision > 1 else 'ok'}")
if profiled := ratio("GET with profiles", "bare", CPU):
    print(f"\nProfiles and audit: CPU per GET {profiled[0]:.2f}x ({profiled[1]:.2f}-{profiled[2]:.2f}) of that with neither profiles nor logged events, "
          f"at most 1.15: {'over' if profiled[0] > 1.15 else 'ok'}")
if (events := median("audit log events", "sluice", "rate")) is not None:
    print(f"Audit log: {events:,.0f} events/s on one core, at least 200,000: {'short' if events < 200_000 else 'ok'}")
if (pruned := median("prune 24 namespaces", "sluice", P50)) is not None:
    longer = (pruned - median("prune 24 namespaces", "direct", P50)) / 1000
    print(f"\nRecycle bin: 24 namespaces at once, with 60 CRDs and guards, take {longer:.2f} s longer than directly, "
          f"at most 3: {'over' if longer > 3 else 'ok'}")
if binned := ratio("controller deletes a pod", "without", CPU):
    latency = ratio("controller deletes a pod", "without", P50)
    print(f"\nRecycle bin: a controller's pod deletion takes {binned[0]:.2f}x ({binned[1]:.2f}-{binned[2]:.2f}) the CPU and "
          f"{latency[0]:.2f}x the time, at most 1.05: {'over' if max(binned[0], latency[0]) > 1.05 else 'ok'}")
    for field in ("reads", "syncs"):
        added = median("delete a ConfigMap", "sluice", field) - median("delete a ConfigMap", "without", field)
        print(f"Recycle bin: another deletion adds {added:.2f} {field}, at most 1: {'over' if added > 1 else 'ok'}")
    empty, *filled = [found[0] for (case, _), found in rows.items() if case.startswith("namespace of ")]
    each = ", ".join(f"{(it[P50] - empty[P50]) / it['objects'] * 1000:.0f} us of {it['objects']:,}" for it in filled)
    held = filled[-1]["held_mib"]
    print(f"Recycle bin: a namespace takes {empty[P50]:.0f} ms, and for each object {each}")
    print(f"Recycle bin: the largest holds {held:.0f} MiB, at most 64: {'over' if held > 64 else 'ok'}")
