//! Finds out whether a deletion has happened, when its response does not say.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use sluice_kube::Transport;
use sluice_objects::raw;
use tokio::time::Instant;

use crate::disk::{Name, Store, Ticket};
use crate::object::Head;
use crate::reader::{List, READ_TIMEOUT, Reader};
use crate::recent::Key;
use crate::target::Target;

/// A deletion in the bin that may not have happened.
pub(crate) struct Doubt {
    pub(crate) due: Instant,
    pub(crate) name: Name,
    pub(crate) ticket: Arc<Ticket>,
    pub(crate) target: Target,
    pub(crate) uids: HashSet<Key>,
}

impl Doubt {
    pub(crate) async fn verify(self, cluster: &dyn Transport, store: &Store) {
        if all_remain(cluster, &self.target, &self.uids).await {
            store.retract(self.name, &self.ticket);
        }
    }
}

/// Whether every saved target is known to exist and not to be terminating.
pub(crate) async fn all_remain(
    cluster: &dyn Transport,
    target: &Target,
    uids: &HashSet<Key>,
) -> bool {
    let remains = |json: &&bytes::Bytes| {
        let object = raw::typed::<Head>(json).map(|it| it.metadata);
        // Without UIDs, the batch only notes that the target was not saved.
        let is_same = |uid: &str| uids.is_empty() || uids.contains(&Key::of(uid));
        object.is_ok_and(|it| !it.is_terminating() && is_same(&it.uid))
    };
    let reader = Reader::new(cluster, Duration::ZERO, READ_TIMEOUT);
    if !target.name.is_empty() {
        let object = reader.get(target.path()).await;
        return object.is_ok_and(|it| it.iter().any(|it| remains(&it)));
    }
    let (mut list, mut count) = (List::new(target.path(), &target.selection), 0);
    while let Ok(Some(items)) = list.next(&reader.metadata_only()).await {
        count += items.objects.iter().filter(remains).count();
    }
    count > 0 && count == uids.len()
}
