//! `migrate --from-kubebrain`, from rows in KubeBrain's format on the TiKV stand-in.

use sluice_e2e::tikv::StandIn;
use tikv_client::{TimestampExt as _, TransactionClient};

use super::command::{migrate, path, serve};
use super::etcd_client::EtcdClient;

struct KubeBrain {
    client: TransactionClient,
    revision: u64,
    rows: Vec<(Vec<u8>, Vec<u8>)>,
}

fn row(key: &str, revision: u64) -> Vec<u8> {
    [
        b"\x57\xfb\x80\x8b",
        key.as_bytes(),
        b"$",
        &revision.to_be_bytes(),
    ]
    .concat()
}

impl KubeBrain {
    async fn new(tikv: &StandIn) -> KubeBrain {
        let client = TransactionClient::new(vec![tikv.url()]).await.unwrap();
        KubeBrain {
            revision: client.current_timestamp().await.unwrap().version(),
            client,
            rows: vec![(b"/registry/election".to_vec(), b"{}".to_vec())],
        }
    }

    /// `None` deletes the key. Returns the revision.
    fn write(&mut self, key: &str, value: Option<&str>) -> i64 {
        self.revision += 1;
        let mut index = self.revision.to_be_bytes().to_vec();
        index.extend(value.is_none().then_some(0));
        let value = value.unwrap_or("tombstone").into();
        self.rows
            .extend([(row(key, 0), index), (row(key, self.revision), value)]);
        self.revision.cast_signed()
    }

    async fn commit(&mut self) {
        let mut transaction = self.client.begin_optimistic().await.unwrap();
        for (key, value) in self.rows.drain(..) {
            transaction.put(key, value).await.unwrap();
        }
        transaction.commit().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn current_keys_keep_their_revisions_and_events_expire() {
    let dir = tempfile::tempdir().unwrap();
    let tikv = StandIn::new(dir.path()).await;
    let mut source = KubeBrain::new(&tikv).await;
    source.write("/registry/pods/a/updated", Some("old"));
    source.write("/registry/pods/a/recreated", None);
    source.write("/registry/pods/a/deleted", Some("old"));
    source.write("/other/pods/a/b", Some("another cluster"));
    let mut keys: Vec<(String, &str)> = [
        ("/registry/pods/a/updated", "new"),
        ("/registry/pods/a/recreated", "again"),
        ("/registry/pods/events/not-an-event", "tombstone"),
        // The rows of these keys sort differently from the keys themselves.
        ("/registry/clusterroles/a", "1"),
        ("/registry/clusterroles/a b", "2"),
        ("/registry/clusterroles/a$", "3"),
    ]
    .map(|(key, value)| (key.to_owned(), value))
    .into();
    keys.extend((0..2100).map(|n| (format!("/registry/events/a/{n}"), "event")));
    let mut expected: Vec<(String, String, i64)> = keys
        .into_iter()
        .map(|(key, value)| {
            let revision = source.write(&key, Some(value));
            (key, value.to_owned(), revision)
        })
        .collect();
    expected.sort();
    let deleted = source.write("/registry/pods/a/deleted", None);
    let unindexed = row("/registry/pods/a/collected", source.revision);
    source.rows.push((unindexed, b"old".to_vec()));
    source.commit().await;
    tikv.admin("/split?key=%57%fb%80%8b/registry/events/a/5")
        .await;

    let data = dir.path().join("data");
    let command = ["--from-kubebrain", &tikv.url(), "--data-dir", path(&data)];
    let command = [&command[..], &["--prefix", "/registry/"]].concat();
    let result = migrate(&command).await.done();
    assert!(result.err.contains("skipped 1 keys"), "{}", result.err);
    migrate(&command).await.refused("not empty");

    let served = serve("sluice", &data).await;
    let etcd_client = EtcdClient::connect(&served.url).await;
    let (stored, revision) = etcd_client.all().await;
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let found = stored
        .iter()
        .map(|it| (text(&it.key), text(&it.value), it.mod_revision));
    assert_eq!(found.collect::<Vec<_>>(), expected);
    for item in &stored {
        assert_eq!(item.lease != 0, item.value == "event", "{item:?}");
    }
    let (ttl, attached) = etcd_client.lease(3).await;
    assert!((3000..=3600).contains(&ttl) && attached.len() == 100);
    assert!(revision > deleted);
    assert_eq!(
        etcd_client.put("/registry/pods/a/new", "1").await,
        revision + 1
    );
    let event = etcd_client.events(revision + 1, 1).await.remove(0);
    assert_eq!(event.kv.unwrap().key, "/registry/pods/a/new");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_damaged_or_changing_source_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut tikv = StandIn::new(dir.path()).await;
    let mut source = KubeBrain::new(&tikv).await;
    let url = tikv.url();
    let data = dir.path().join("data");
    let command = ["--from-kubebrain", &url, "--data-dir", path(&data)];
    migrate(&command).await.refused("no KubeBrain keys");

    source.write("/registry/a", Some("1"));
    source.rows.pop();
    source.commit().await;
    migrate(&command).await.refused("/registry/a has no row");

    source.write("/registry/a", Some("2"));
    source.commit().await;
    // The first pass has its snapshot once the directory exists, and then waits.
    std::fs::remove_dir_all(&data).ok();
    tikv.admin("/fault?method=KvBatchGet&mode=delay&ms=3000")
        .await;
    let write = async {
        while !data.exists() {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        source.write("/registry/a", Some("3"));
        source.commit().await;
    };
    let write = tokio::time::timeout(super::command::LIMIT, write);
    let (result, _) = tokio::join!(migrate(&command), write);
    result.refused("Stop KubeBrain");

    tikv.crash();
    migrate(&command).await.refused("cannot reach the source");
}
