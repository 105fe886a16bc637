//! What the deletion of a custom resource lists and finds.

use super::*;

const CONTROLLER: &str = "system:serviceaccount:ops:pruner";

/// Deletes a new object, and returns the resources that were listed for that.
async fn delete(rig: &Rig, user: &str, kind: &str, name: &str) -> Vec<String> {
    rig.create(kind, name, None, json!({}));
    rig.save(user, kind, name).await.keep().await;
    let mut lists = std::mem::take(&mut rig.server.0.lock().lists);
    lists.sort();
    lists
}

#[tokio::test(start_paused = true)]
async fn only_data_the_kinds_above_it_and_the_own_group_are_listed() {
    let rig = Rig::new();
    let lists = delete(&rig, "jane", "Route", "web").await;
    assert_eq!(
        lists.join(" "),
        "configmaps disks machines persistentvolumeclaims routes secrets"
    );

    rig.create(CLAIM, "data", Some(("StatefulSet", "db")), json!({}));
    rig.create(
        "ControllerRevision",
        "db-1",
        Some(("StatefulSet", "db")),
        json!({}),
    );
    rig.create("StatefulSet", "db", Some(("Disk", "root")), json!({}));
    rig.create("Disk", "root", Some(("Machine", "vm")), json!({}));
    rig.create(
        "ServiceAccount",
        "agent",
        Some(("Machine", "vm")),
        json!({}),
    );
    // These two own each other, and stay.
    rig.create("Disk", "left", Some(("Machine", "right")), json!({}));
    rig.create("Machine", "right", Some(("Disk", "left")), json!({}));
    assert_eq!(
        delete(&rig, "jane", "Machine", "vm").await.join(" "),
        "configmaps controllerrevisions disks machines persistentvolumeclaims routes secrets serviceaccounts statefulsets"
    );
    assert_eq!(rig.saved_and_missing(), (7, 0));
}

#[tokio::test(start_paused = true)]
async fn a_controller_repeats_a_large_search_only_for_a_kind_that_owns_data() {
    let rig = Rig::new();
    let searches =
        async |user: &str, name: &str| !delete(&rig, user, "Tenant", name).await.is_empty();
    assert!(searches(CONTROLLER, "a").await);
    for number in 0..=1000 {
        rig.create("Secret", &number.to_string(), None, json!({}));
    }
    assert!(searches(CONTROLLER, "b").await);
    sleep(9 * MINUTE).await;
    assert!(!searches(CONTROLLER, "c").await);
    assert_eq!(rig.saved_and_missing(), (3, 1));
    assert!(searches("jane", "d").await);

    sleep(MINUTE).await;
    rig.create(CLAIM, "data", Some(("Tenant", "f")), json!({}));
    assert!(searches(CONTROLLER, "e").await);
    assert!(searches(CONTROLLER, "f").await);
    assert_eq!(rig.saved_and_missing(), (7, 1));
}

#[tokio::test(start_paused = true)]
async fn dependents_in_the_own_group_are_saved_although_they_hold_no_data() {
    let rig = Rig::new();
    rig.create("Disk", "child", Some(("Machine", "vm")), json!({}));
    rig.create("Route", "grandchild", Some(("Disk", "child")), json!({}));
    rig.create("Route", "other", Some(("Tenant", "acme")), json!({}));
    delete(&rig, "jane", "Machine", "vm").await;
    assert_eq!(rig.saved_and_missing(), (3, 0));
    delete(&rig, "jane", "Tenant", "acme").await;
    assert_eq!(rig.saved_and_missing(), (5, 0));
}

#[tokio::test(start_paused = true)]
async fn a_service_account_follows_the_owners_of_data_but_lists_no_other_kind() {
    let rig = Rig::new();
    let lists = delete(&rig, CONTROLLER, "Machine", "empty").await;
    assert_eq!(lists.join(" "), "configmaps persistentvolumeclaims secrets");
    rig.create(CLAIM, "data", Some(("Disk", "root")), json!({}));
    rig.create("Disk", "root", Some(("Machine", "vm")), json!({}));
    rig.create("Route", "web", Some(("Machine", "vm")), json!({}));
    let lists = delete(&rig, CONTROLLER, "Machine", "vm").await;
    assert_eq!(
        lists.join(" "),
        "configmaps disks machines persistentvolumeclaims secrets"
    );
    assert_eq!(rig.saved_and_missing(), (4, 0));
}
