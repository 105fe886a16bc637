//! Read access to a resource's cached objects, for other parts of the gateway.

use std::sync::Arc;

use crate::contents::{Change, Contents, Objects};
use crate::object::{self, Object};
use crate::selector::Selector;

/// A resource's objects at one revision. It may lag behind the apiservers.
#[derive(Clone)]
pub struct View {
    contents: Arc<Contents>,
    objects: Objects,
    revision: u64,
}

impl View {
    pub(crate) fn of(contents: Arc<Contents>) -> Option<Self> {
        let (objects, revision) = contents.objects()?;
        Some(View {
            contents,
            objects,
            revision,
        })
    }

    /// One object. The namespace of a cluster-scoped one is empty.
    #[must_use]
    pub fn get(&self, namespace: &str, name: &str) -> Option<&Object> {
        let object = self.objects.get(object::key(namespace, name).as_str());
        object.map(Arc::as_ref)
    }

    /// The number of objects.
    #[must_use]
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    /// Whether there are no objects.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// The objects of one namespace, or all, in list order.
    pub fn objects<'a>(
        &'a self,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = &'a Object> + use<'a> {
        let keys = Selector::in_namespace(namespace.unwrap_or_default()).keys("");
        let bounds = keys.bounds();
        let bounds = (
            bounds.0.map(Arc::<str>::from),
            bounds.1.map(Arc::<str>::from),
        );
        self.objects
            .range::<_, Arc<str>>(bounds)
            .map(|(_, it)| it.as_ref())
    }

    /// The resource version that it shows.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The changes that led here from an earlier view's revision; `None` if some are gone.
    #[must_use]
    pub fn changes_since(&self, revision: u64) -> Option<Vec<Change>> {
        // A higher revision is from before the cluster was restored.
        (revision <= self.revision).then(|| self.contents.changes(revision, self.revision))?
    }
}
