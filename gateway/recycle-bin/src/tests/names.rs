//! What the admin API shows of a batch without its objects.

use futures_util::TryStreamExt as _;

use super::*;
use crate::{Bins, admin};

impl Rig {
    fn as_bins(&self) -> Bins {
        let bin = Arc::clone(&self.bin);
        Arc::new(move || BTreeMap::from([("main".to_owned(), Arc::clone(&bin))]))
    }

    pub(super) fn batch_of(&self, user: &str) -> String {
        let index = self.bin.store.index.lock();
        let mut batches = index.catalog.batches();
        let found = batches.find(|(_, batch)| batch.header.origin.user == user);
        found.unwrap().0.to_string()
    }
}

#[tokio::test(start_paused = true)]
async fn names_say_what_was_not_saved_and_have_no_content() {
    // Without keys, a Secret is not saved, and the other objects are plain text.
    let mut rig = Rig::new();
    let store = Arc::clone(&rig.bin.store);
    rig.bin = Bin::new(settings(KEEP_FOR), store, rig.server.clone(), None);
    for (kind, name) in [("ServiceAccount", "db"), ("Secret", "login")] {
        rig.create(kind, name, None, json!({"password": "hunter2"}));
        rig.save("jane", kind, name).await.keep().await;
    }
    let bins = rig.as_bins();
    let lines = admin::names(&bins, &rig.batch_of("jane")).await.unwrap();
    let chunks: Vec<Bytes> = lines.unwrap().try_collect().await.unwrap();
    let text = String::from_utf8(chunks.concat()).unwrap();
    let mut lines = Vec::from_iter(text.lines().map(|it| it.parse::<Value>().unwrap()));
    lines.sort_by_key(|it| it["kind"].to_string());
    let expected = [
        json!({"group": "", "resource": "secrets", "kind": "Secret", "namespace": "shop",
            "name": "login", "notSaved": "Secrets are saved only with secretsKeyFile"}),
        json!({"group": "", "resource": "serviceaccounts", "kind": "ServiceAccount",
            "namespace": "shop", "name": "db"}),
    ];
    assert_eq!(lines, expected);
    assert!(admin::names(&bins, "0123456789").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_batch_lists_only_its_own_volumes_and_never_guesses() {
    let rig = Rig::new();
    for user in ["jane", "joe"] {
        rig.create(CLAIM, user, None, json!({"volumeName": user}));
        let claim = json!({"namespace": "shop", "name": user, "uid": user});
        let spec = json!({"persistentVolumeReclaimPolicy": "Delete", "claimRef": claim});
        rig.create(VOLUME, user, None, spec);
        rig.save(user, CLAIM, user).await.keep().await;
    }
    let bins = rig.as_bins();
    let batch = rig.batch_of("jane");
    let volumes = admin::volumes(&bins, &batch).await.unwrap().unwrap();
    let mut volumes = json!(volumes);
    let until = volumes[0]["until"].take();
    assert!(until.as_str().unwrap().parse::<jiff::Timestamp>().is_ok());
    let expected =
        json!([{"name": "jane", "claimNamespace": "shop", "claimName": "jane", "until": null}]);
    assert_eq!(volumes, expected);

    rig.server.0.lock().is_down = true;
    let unknown = admin::volumes(&bins, &batch).await;
    assert!(matches!(unknown, Err(admin::VolumesError::Cluster(_))));
}

#[tokio::test(start_paused = true)]
async fn the_list_can_be_limited_to_some_ids() {
    let rig = Rig::new();
    for user in ["ann", "bob", "eve"] {
        rig.create("ServiceAccount", user, None, json!({}));
        rig.save(user, "ServiceAccount", user).await.keep().await;
    }
    let ids = [rig.batch_of("ann"), rig.batch_of("eve"), "none".to_owned()];
    for (user, expected) in [("", &["ann", "eve"][..]), ("eve", &["eve"]), ("bob", &[])] {
        let filter = admin::Filter {
            ids: ids.clone().into(),
            user: user.to_owned(),
            ..admin::Filter::default()
        };
        let items = admin::search(&rig.as_bins(), &filter).await.unwrap();
        let mut users = Vec::from_iter(items.iter().map(|item| json!(item)["user"].clone()));
        users.sort_by_key(Value::to_string);
        assert_eq!(users, expected);
    }
}
