//! The behavior of an apiserver that the component tests rely on.
//!
//! The end-to-end tests include this file too, so the scripted apiserver and a real one must give the
//! same responses to the same script. Revisions are compared as the number of the script's write.

use futures_util::future::join_all;
use serde_json::Value;

/// An apiserver that has started after revision 1, with a namespace that has no ConfigMaps.
pub(super) trait Server {
    /// Sets the label `color` of a ConfigMap, or deletes the ConfigMap.
    async fn write(&self, name: &str, color: Option<&'static str>);
    /// Writes another resource.
    async fn write_other(&self);
    async fn compact(&self, revision: u64);
    /// The status and the whole body of a list or watch of the ConfigMaps.
    async fn get(&self, query: &str) -> (u16, Vec<u8>);
}

/// Writes 1 to 5. Write 6 is of another resource.
const WRITES: [(&str, Option<&str>); 5] = [
    ("a", Some("red")),
    ("b", Some("blue")),
    ("b", Some("red")),
    ("a", Some("blue")),
    ("b", None),
];

pub(super) async fn check(server: &impl Server) {
    let mut revisions = vec![current_revision(server).await];
    for (name, color) in WRITES {
        server.write(name, color).await;
        revisions.push(current_revision(server).await);
    }
    server.write_other().await;
    revisions.push(current_revision(server).await);

    let red = "labelSelector=color%3Dred";
    let named = "fieldSelector=metadata.name%3Da";
    let at = |write: usize| format!("resourceVersion={}", revisions[write]);
    let exact = format!("{}&resourceVersionMatch=Exact", at(3));
    let stored = format!("{exact}&{named}&limit=1");
    let watch = "watch=1&timeoutSeconds=3";
    let read = async |query: &str| summarize(server.get(query).await, &revisions);
    let cases = [
        (String::new(), "list@6 a=blue@4"),
        ("resourceVersion=0".to_owned(), "list@6 a=blue@4"),
        (red.to_owned(), "list@6"),
        (at(3), "list@6 a=blue@4"),
        (exact, "list@3 a=red@1 b=red@3"),
        (stored.clone(), "list@3 a=red@1"),
        ("resourceVersion=999999999".to_owned(), "504"),
        (
            format!("{watch}&{}", at(1)),
            "ADDED b=blue@2 MODIFIED b=red@3 MODIFIED a=blue@4 DELETED b=red@5",
        ),
        (
            format!("{watch}&{}&{red}", at(1)),
            "ADDED b=red@3 DELETED a=red@4 DELETED b=red@5",
        ),
        (
            format!("{watch}&{}&{named}", at(0)),
            "ADDED a=red@1 MODIFIED a=blue@4",
        ),
        (format!("{watch}&resourceVersion=1"), "ERROR 410"),
        (format!("{watch}&resourceVersion=999999999"), ""),
    ];
    let compare = async |(query, expected): &(String, &str)| {
        assert_eq!(read(query).await, *expected, "{query}");
    };
    let bookmark = async {
        let query = format!("{watch}&{}&allowWatchBookmarks=true", at(5));
        // A busy apiserver can miss the time for it.
        for _ in 0..10 {
            if read(&query).await.starts_with("BOOKMARK @6") {
                return;
            }
        }
        panic!("{query} gets no bookmark");
    };
    tokio::join!(join_all(cases.iter().map(compare)), bookmark);

    // The apiserver's own history outlasts etcd's.
    server.compact(revisions[5]).await;
    compare(&(stored, "410")).await;
    compare(&(format!("{watch}&{}&{named}", at(3)), "MODIFIED a=blue@4")).await;
}

async fn current_revision(server: &impl Server) -> u64 {
    revision_of(&serde_json::from_slice(&server.get("").await.1).unwrap())
}

fn revision_of(object: &Value) -> u64 {
    let version = object["metadata"]["resourceVersion"].as_str();
    version.unwrap().parse().unwrap()
}

fn summarize((status, body): (u16, Vec<u8>), revisions: &[u64]) -> String {
    if status != 200 {
        return status.to_string();
    }
    let describe = |object: &Value| {
        // A real apiserver writes its own Lease in between, and afterwards.
        let write = revisions.partition_point(|after| *after < revision_of(object));
        let write = write.min(revisions.len() - 1);
        let metadata = &object["metadata"];
        match metadata["name"]
            .as_str()
            .zip(metadata["labels"]["color"].as_str())
        {
            Some((name, color)) => format!("{name}={color}@{write}"),
            None => format!("@{write}"),
        }
    };
    let mut words = Vec::new();
    for value in serde_json::Deserializer::from_slice(&body).into_iter::<Value>() {
        let value = value.unwrap();
        match value["type"].as_str() {
            Some("ERROR") => words.push(format!("ERROR {}", value["object"]["code"])),
            Some(event_type) => words.push(format!("{event_type} {}", describe(&value["object"]))),
            None => {
                words.push(format!("list{}", describe(&value)));
                words.extend(value["items"].as_array().unwrap().iter().map(describe));
            }
        }
    }
    words.join(" ")
}
