# Reads the gateway's audit log (jq -nr) and prints, per client program and verb, the share of
# reads that the cache served: of all reads, and of the reads of resources in the CachePolicy.

def right($width): tostring | (" " * ([$width - length, 1] | max)) + .;
def left($width): . + (" " * ([$width - length, 1] | max));
def percent($part; $whole): if $whole == 0 then "-" else "\($part * 100 / $whole | round) %" end;
def total: map(.count) | add // 0;
def line: (.[0] | left(26)) + (.[1] | left(6)) + (.[2:] | map(right(11)) | join(""));
def row($client; $verb):
  total as $all
  | (map(select(.result != "uncached")) | total) as $covered
  | (map(select(.result == "hit")) | total) as $hits
  | [$client, $verb, $all, $covered, $hits, percent($hits; $all), percent($hits; $covered)] | line;
def rows($client): (group_by(.verb)[] | row($client; .[0].verb)), row($client; "all");

reduce (inputs | select(.stage == "ResponseComplete" and .objectRef.resource != null
                        and (.verb | IN("get", "list", "watch")))
        | [(.userAgent // "" | split("/")[0] // "unknown"), .verb,
           .annotations["sluice.io/cache"] // "uncached"] | tojson) as $key
  ({}; .[$key] += 1)
| to_entries | map((.key | fromjson) as [$client, $verb, $result] | {$client, $verb, $result, count: .value})
| (["client", "verb", "reads", "in policy", "hits", "of reads", "of policy"] | line),
  (group_by(.client)[] | rows(.[0].client)),
  (map(select(.client | IN("kube-controller-manager", "kube-scheduler", "kwok"))) | rows("control plane")),
  "Reasons for forwarding: " + (map(select(.result | IN("hit", "uncached") | not)) | group_by(.result)
    | map("\(.[0].result) \(total)") | join(", "))
