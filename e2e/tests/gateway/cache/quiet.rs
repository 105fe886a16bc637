//! Every form of read on objects that do not change, compared byte for byte with the apiserver's.

use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::cluster::{Cluster, Reads};
use super::objects::{Kind, MUTABLE, Selection};
use super::wire::{Encoding, Event, Object, Reply, Watch, assert_same_events};

pub(super) const STREAMING: &str =
    "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";

/// Asserts that a whole list equals the apiserver's at its version, and returns that version.
pub(super) async fn assert_exact(reads: &Reads, selection: &Selection, reply: &Reply) -> u64 {
    let version = reply.list().version;
    reply.assert_equals(&reads.user.direct.get(&selection.at(version)).await);
    version
}

/// Reads a streaming list's initial events, compares them with a direct list, and returns their version.
pub(super) async fn assert_initial_events(
    reads: &Reads,
    selection: &Selection,
    watch: &mut Watch,
) -> u64 {
    let mut events = watch.until(Event::is_bookmark).await;
    let end = events.pop().unwrap();
    assert!(end.ends_initial_events(), "{}: {end:?}", watch.path);
    let direct = reads
        .user
        .direct
        .get(&selection.at(end.object.version))
        .await;
    let expected = direct.list().items.into_iter();
    let expected: Vec<_> = expected.map(|it| format!("ADDED {it:?}")).collect();
    let found: Vec<_> = events.iter().map(|it| format!("{it:?}")).collect();
    assert_eq!(found, expected, "{} at {end:?}", watch.path);
    end.object.version
}

/// Pages through a list, at the gateway and the apiserver in turn, so that each gets the other's
/// tokens. Returns whether the cache served each of the gateway's pages.
pub(super) async fn assert_pages(
    reads: &Reads,
    selection: &Selection,
    limit: u64,
    gateway_first: bool,
) -> Vec<(&'static str, bool)> {
    let gateway = &reads.user.gateway;
    let direct = &reads.user.direct;
    let gateway_first = gateway_first || selection.breaks_apiserver_tokens();
    let mut items = Vec::<Object>::new();
    let mut served = Vec::new();
    let mut version = None;
    let mut token = String::new();
    let mut at_gateway = gateway_first;
    while version.is_none() || !token.is_empty() {
        let path = match version {
            None => selection.with(&format!("limit={limit}")),
            Some(_) => selection.with(&format!("limit={limit}&continue={token}")),
        };
        let reply = if at_gateway && version.is_none() && selection.breaks_apiserver_tokens() {
            gateway.cached(&path).await
        } else if at_gateway {
            gateway.get(&path).await
        } else {
            direct.get(&path).await
        };
        let page = reply.list();
        if at_gateway {
            served.push((
                version.map_or("first page", |_| "next page"),
                reply.is_cached(),
            ));
        }
        // With a selector, a server may end a page early or announce an empty one.
        if at_gateway && !selection.has_selector() {
            let first = format!("{}&limit={limit}", selection.at(page.version));
            reply.assert_same_page(&direct.get(version.map_or(&first, |_| &path)).await);
        }
        assert!(page.items.len() as u64 <= limit, "{reply:?}");
        assert_eq!(
            *version.get_or_insert(page.version),
            page.version,
            "{reply:?}"
        );
        assert!(page.token.is_empty() || page.token != token, "{reply:?}");
        items.extend(page.items);
        token = page.token;
        at_gateway = !at_gateway;
    }
    let whole = direct.get(&selection.at(version.unwrap())).await.list();
    assert_eq!(
        items, whole.items,
        "{selection:?} in pages of {limit}, gateway first: {gateway_first}"
    );
    served
}

pub(super) async fn version_matrix(reads: &Reads) {
    let n = reads.warm().await;
    let all = reads.kind.all();
    let not_older = "resourceVersionMatch=NotOlderThan";
    // The query, whether its limit applies, and whether the list is exactly at N.
    let cases = [
        (String::new(), false, false),
        ("resourceVersion=".to_owned(), false, false),
        ("limit=2".to_owned(), true, false),
        (
            "limit=500&timeout=30s&timeoutSeconds=30".to_owned(),
            false,
            false,
        ),
        ("resourceVersion=0".to_owned(), false, false),
        ("resourceVersion=0&limit=2".to_owned(), false, false),
        (
            "resourceVersion=0&watch=false&allowWatchBookmarks=true".to_owned(),
            false,
            false,
        ),
        (
            format!("resourceVersion=0&{not_older}&limit=2"),
            false,
            false,
        ),
        (format!("resourceVersion={n}"), false, false),
        (format!("resourceVersion={n}&limit=2"), true, true),
        (format!("resourceVersion={n}&{not_older}"), false, false),
        (
            format!("resourceVersion={n}&{not_older}&limit=2"),
            true,
            false,
        ),
        (
            format!("resourceVersion={n}&resourceVersionMatch=Exact"),
            false,
            true,
        ),
        (
            format!("resourceVersion={n}&resourceVersionMatch=Exact&limit=2"),
            true,
            true,
        ),
    ];
    let all = &all;
    join_all(cases.map(|(query, is_paged, is_exact)| async move {
        let reply = reads.user.gateway.cached(&all.with(&query)).await;
        let version = reply.list().version;
        assert!(
            version == n || (version > n && !is_exact),
            "N is {n}: {reply:?}"
        );
        let exact = all.at(version) + if is_paged { "&limit=2" } else { "" };
        reply.assert_same_page(&reads.user.direct.get(&exact).await);
    }))
    .await;

    let gzip = reads.user.with("accept-encoding", "gzip");
    for path in [all.at(n), all.at(n) + "&limit=1"] {
        let ours = gzip.gateway.cached(&path).await;
        let theirs = gzip.direct.get(&path).await;
        ours.assert_same_page(&theirs);
        assert_eq!(
            ours.header("content-encoding") == "gzip",
            !path.contains("limit")
        );
        for name in ["content-encoding", "vary", "cache-control"] {
            assert_eq!(ours.header(name), theirs.header(name), "{name} of {path}");
        }
    }
}

pub(super) async fn selectors(reads: &Reads) {
    reads.warm().await;
    for selection in [reads.kind.selections(), reads.kind.other_selections()].concat() {
        let reply = reads
            .user
            .gateway
            .get(&selection.with("resourceVersion=0"))
            .await;
        assert!(reply.is_cached(), "{reply:?}");
        assert_exact(reads, &selection, &reply).await;
        if selection.is_small() && selection.0.contains("o-0") {
            let consistent = reads.user.gateway.get(&selection.with("")).await;
            assert!(!consistent.is_cached(), "{consistent:?}");
        }
    }
}

pub(super) async fn pages(reads: &Reads) {
    reads.warm().await;
    let selections = reads.kind.selections();
    join_all(
        selections
            .iter()
            .filter(|it| !it.is_small())
            .map(|selection| async move {
                let (ours, theirs) = tokio::join!(
                    assert_pages(reads, selection, 3, true),
                    assert_pages(reads, selection, 3, false),
                );
                // The first request of each may wait for a barrier. After that, the version is known.
                for served in [ours, theirs] {
                    let later = served.iter().skip_while(|(_, cached)| !cached);
                    assert!(
                        later.clone().all(|(_, cached)| *cached),
                        "{selection:?}: {served:?}"
                    );
                }
                // A token of the apiserver's, for a version that the cache has.
                let version = reads
                    .user
                    .gateway
                    .get(&selection.with("resourceVersion=0"))
                    .await
                    .list()
                    .version;
                let first = reads
                    .user
                    .direct
                    .get(&(selection.at(version) + "&limit=1"))
                    .await
                    .list();
                if !first.token.is_empty() && !selection.breaks_apiserver_tokens() {
                    let path = selection.with(&format!("continue={}", first.token));
                    let rest = reads.user.gateway.get(&path).await;
                    assert!(rest.is_cached(), "{rest:?}");
                    rest.assert_equals(&reads.user.direct.get(&path).await);
                }
            }),
    )
    .await;
}

pub(super) async fn get(reads: &Reads) {
    let version = reads.warm().await;
    for n in [0, 1, MUTABLE] {
        let path = reads.kind.path(n);
        let direct = reads.user.assert_forwarded(&path).await;
        for version in [0, direct.object().version, version] {
            let reply = reads
                .user
                .gateway
                .get(&format!("{path}?resourceVersion={version}"))
                .await;
            assert!(reply.is_cached(), "{reply:?}");
            reply.assert_equals(&direct);
        }
    }
    let missing = format!("{}?resourceVersion=0", reads.kind.path(999));
    assert_eq!(reads.user.assert_forwarded(&missing).await.status, 404);
    // With a name in the path, `watch` is ignored.
    let path = format!("{}?resourceVersion=0&watch=1", reads.kind.path(0));
    let reply = reads.user.gateway.get(&path).await;
    reply.assert_equals(&reads.user.direct.get(&path).await);
}

/// The watch matrix: which forms begin with the current objects, and which with a bookmark after them.
pub(super) async fn initial_events(reads: &Reads) {
    let gateway = &reads.user.gateway.on_one_connection().await;
    let direct = &reads.user.direct.on_one_connection().await;
    let n = reads.warm().await;
    let selection = &reads.kind.select(None, "color=red", "");
    let initial = "resourceVersionMatch=NotOlderThan&sendInitialEvents";
    let queries = [
        "watch=1".to_owned(),
        "watch=true&resourceVersion=0".to_owned(),
        "watch=1&resourceVersion=0&allowWatchBookmarks=true".to_owned(),
        format!("watch=1&resourceVersion={n}"),
        STREAMING.to_owned(),
        format!("{STREAMING}&resourceVersion=0"),
        format!("{STREAMING}&resourceVersion={n}"),
        format!("watch=1&{initial}=true&resourceVersion=0"),
        format!("watch=1&{initial}=false"),
        format!("watch=1&{initial}=false&resourceVersion=0"),
        format!("watch=1&{initial}=false&resourceVersion={n}"),
    ];
    join_all(queries.map(|query| async move {
        let path = selection.with(&format!("{query}&timeoutSeconds=5"));
        let (ours, theirs) = tokio::join!(
            async { gateway.cached_watch(&path).await.rest().await },
            async { direct.watch(&path).await.rest().await },
        );
        assert_same_events(&path, &ours, &theirs);
        let ends = |events: &[Event]| {
            let ends = events
                .iter()
                .enumerate()
                .filter(|(_, it)| it.ends_initial_events());
            ends.map(|(at, it)| format!("{at}: {:?}", it.types))
                .collect::<Vec<_>>()
        };
        assert_eq!(ends(&ours), ends(&theirs), "end bookmarks of {path}");
        let is_asked = path.contains("allowWatchBookmarks");
        assert!(
            is_asked || !ours.iter().any(Event::is_bookmark),
            "{path}: {ours:?}"
        );
    }))
    .await;
}

/// A watch that selects nothing learns the current version by a bookmark before its timeout.
pub(super) async fn bookmarks_and_timeouts(reads: &Reads) {
    let current = reads.warm().await;
    let all = reads.kind.all();
    let mut initial = reads.user.direct.watch(&all.with(STREAMING)).await;
    let types = initial.next().await.unwrap().types;
    let start = reads.user.gateway.get(&all.at(current)).await.list().items;
    let start = start.iter().map(|it| it.version).max().unwrap();
    let query =
        format!("watch=1&allowWatchBookmarks=true&timeoutSeconds=4&resourceVersion={start}");
    let path = reads.kind.select(None, "absent", "").with(&query);
    // Without the checks before this one, the cache's history begins after `start`.
    let path = if reads.user.gateway.watch(&path).await.is_cached() {
        path
    } else {
        path.replace(&format!("={start}"), &format!("={current}"))
    };
    let began = Instant::now();
    let events = reads.user.gateway.cached_watch(&path).await.rest().await;
    assert!(
        began.elapsed() >= Duration::from_secs(4),
        "{path} ended early"
    );
    assert!(
        events
            .iter()
            .all(|it| it.is_bookmark() && it.types == types),
        "{events:?}"
    );
    let last = events.last().map(|it| it.object.version);
    let is_at_current = path.ends_with(&format!("={current}"));
    assert!(
        last >= Some(current) || (last.is_none() && is_at_current),
        "{path} at {current}: {events:?}"
    );
}

pub(super) async fn errors(reads: &Reads) {
    let n = reads.warm().await;
    let all = reads.kind.all();
    let token = reads
        .user
        .direct
        .get(&all.with("limit=1"))
        .await
        .list()
        .token;
    let invalid = [
        "resourceVersion=x".to_owned(),
        "resourceVersion=-1".to_owned(),
        "resourceVersionMatch=Exact".to_owned(),
        "resourceVersion=0&resourceVersionMatch=Exact".to_owned(),
        "resourceVersion=0&resourceVersionMatch=Newest".to_owned(),
        "resourceVersion=0&sendInitialEvents=true".to_owned(),
        "resourceVersion=0&limit=x".to_owned(),
        "resourceVersion=0&timeout=30".to_owned(),
        "resourceVersion=0&labelSelector=a+b".to_owned(),
        "resourceVersion=0&labelSelector=a%3D-b".to_owned(),
        "resourceVersion=0&fieldSelector=metadata.name".to_owned(),
        "resourceVersion=0&fieldSelector=spec.unknown%3D1".to_owned(),
        "continue=x".to_owned(),
        // {"v":"meta.k8s.io/v1","rv":2,"start":"../x"}
        "continue=eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6Miwic3RhcnQiOiIuLi94In0".to_owned(),
        format!("continue={token}&resourceVersion={n}"),
        format!("continue={token}&resourceVersion=0&resourceVersionMatch=NotOlderThan"),
        "watch=1&resourceVersion=x".to_owned(),
        "watch=1&resourceVersion=0&sendInitialEvents=true".to_owned(),
        "watch=1&resourceVersion=0&resourceVersionMatch=NotOlderThan".to_owned(),
    ];
    for query in invalid {
        let reply = reads.user.assert_forwarded(&all.with(&query)).await;
        assert!(reply.status >= 400, "{reply:?}");
    }
    // Older than the cache's history: an ERROR event, and an empty list.
    let oldest = all.with("watch=1&resourceVersion=1&timeoutSeconds=5");
    reads.user.assert_forwarded(&all.at(1)).await;

    // The messages name the current version, which may differ.
    let future = format!("resourceVersion={}", n + 1_000_000);
    let paths = [
        all.with(&future),
        all.at(n + 1_000_000),
        all.with(&format!("{STREAMING}&{future}")),
        format!("{}?{future}", reads.kind.path(0)),
    ];
    let too_new = join_all(paths.map(|path| async move {
        let (ours, theirs) =
            tokio::join!(reads.user.gateway.get(&path), reads.user.direct.get(&path));
        assert_eq!(ours.status, theirs.status, "{ours:?}\n{theirs:?}");
        let text = String::from_utf8_lossy(&ours.body);
        assert!(text.contains("ResourceVersionTooLarge"), "{ours:?}");
    }));
    tokio::join!(reads.user.assert_forwarded(&oldest), too_new);
}

/// Metadata alone is a slice of the cached objects, for built-in kinds.
pub(super) async fn metadata(cluster: &Cluster, kind: &'static Kind, encoding: Encoding) {
    let version = cluster.reads(kind, encoding).warm().await;
    let lists = cluster.metadata_reads(kind, encoding, "List").user;
    let objects = cluster.metadata_reads(kind, encoding, "").user;
    let all = kind.all().at(version);
    if kind.encodings.len() == 1 {
        lists.assert_forwarded(&all).await;
        let accept = "application/vnd.kubernetes.protobuf,\
                      application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
        let user = cluster.reader.with("accept", accept);
        // A bookmark follows the initial events, from the cache if that has taken the watch over.
        let path = kind.all().with(&format!("{STREAMING}&timeoutSeconds=3"));
        let events = user.gateway.watch(&path).await.rest().await;
        assert!(
            events.last().unwrap().types == events[0].types,
            "{events:?}"
        );
        return;
    }
    assert_eq!(objects.assert_forwarded(&all).await.status, 406);
    // Both forms share the table of compressed blocks.
    for user in [&lists, &cluster.reads(kind, encoding).user, &lists] {
        let gzip = user.with("accept-encoding", "gzip");
        let ours = gzip.gateway.cached(&all).await;
        assert_eq!(ours.header("content-encoding"), "gzip");
        ours.assert_equals(&gzip.direct.get(&all).await);
    }
    let page = format!("{all}&limit=2");
    let ours = lists.gateway.cached(&page).await;
    ours.assert_same_page(&lists.direct.get(&page).await);
    let empty = kind.select(None, "absent", "").at(version);
    let one = format!("{}?resourceVersion=0", kind.path(1));
    for (user, path) in [(&lists, &all), (&lists, &empty), (&objects, &one)] {
        let ours = user.gateway.cached(path).await;
        ours.assert_equals(&user.direct.get(path).await);
    }
    let path = kind.all().with(&format!("{STREAMING}&resourceVersion=0"));
    let mut ours = objects.gateway.cached_watch(&path).await;
    let mut theirs = objects.direct.watch(&path).await;
    assert_eq!(ours.content_type(), theirs.content_type());
    let ours = ours.until(Event::ends_initial_events).await;
    let theirs = theirs.until(Event::ends_initial_events).await;
    assert_same_events(&path, &ours, &theirs);
    assert_eq!(ours.last().unwrap().types, theirs.last().unwrap().types);
}

/// What the cache does not store or understand comes from the apiserver.
pub(super) async fn other_formats(reads: &Reads) {
    let path = reads.kind.select(None, "size=1", "").at(reads.warm().await);
    let metadata = "as=PartialObjectMetadataList;g=meta.k8s.io;v=v1beta1";
    for accept in [
        "application/yaml".to_owned(),
        "text/html".to_owned(),
        format!("application/json;{metadata},application/json"),
        format!("application/vnd.kubernetes.protobuf;{metadata},application/json"),
    ] {
        reads
            .user
            .with("accept", &accept)
            .assert_forwarded(&path)
            .await;
    }
    for query in ["&unknown=1", "&pretty=true"] {
        reads.user.assert_forwarded(&(path.clone() + query)).await;
    }
    // Tables contain ages, so their bytes may differ.
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
    let reply = reads.user.gateway.with("accept", table).get(&path).await;
    assert!(
        !reply.is_cached() && reply.body.starts_with(br#"{"kind":"Table""#),
        "{reply:?}"
    );
    // An apiserver ranks these in its own way. The first is the JavaScript client's.
    let protobuf = "application/vnd.kubernetes.protobuf";
    for accept in [
        "application/json, */*;q=0.8".to_owned(),
        "text/html, image/gif, *; q=.2, */*; q=.2".to_owned(),
        format!("{protobuf};q=0.9,application/json;charset=utf-8"),
        format!("*/*,{protobuf};q=0.1"),
    ] {
        let user = reads.user.with("accept", &accept);
        let ours = user
            .gateway
            .cached(&path.replace("Exact", "NotOlderThan"))
            .await;
        let exact = reads
            .kind
            .select(None, "size=1", "")
            .at(ours.list().version);
        ours.assert_equals(&user.direct.get(&exact).await);
    }
    // A custom resource has no protobuf form, whatever the client prefers.
    for accept in [
        "application/vnd.kubernetes.protobuf,application/json",
        "application/vnd.kubernetes.protobuf",
        "*/*",
    ] {
        let user = reads.user.with("accept", accept);
        user.gateway
            .get(&path)
            .await
            .assert_equals(&user.direct.get(&path).await);
    }
}
