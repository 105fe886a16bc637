//! Read access to a resource's cached objects, for other parts of the gateway.

use std::sync::Arc;

use sluice_core::runtime::clock;

use crate::cache::{Cache, FEEDS_MAX};
use crate::codec::Encoding;
use crate::contents::{Change, Contents, Objects};
use crate::feed::{Feed, FeedKey, Phase};
use crate::object::{self, Object};
use crate::selector::Selector;

/// A resource's objects at one revision. It may lag behind the apiservers.
#[derive(Clone)]
pub struct View {
    contents: Arc<Contents>,
    objects: Objects,
    revision: u64,
}

/// One object as a feed has it. It may lag behind the apiservers.
pub struct FeedEntry {
    contents: Arc<Contents>,
    object: Arc<Object>,
}

impl FeedEntry {
    /// In either encoding, so [`Object::json`] must not be used.
    #[must_use]
    pub fn object(&self) -> &Object {
        &self.object
    }

    /// `metadata.uid`.
    #[must_use]
    pub fn uid(&self) -> Option<String> {
        self.contents.codec.uid(&self.object.stored.read())
    }

    /// As [`View::is_terminating`].
    #[must_use]
    pub fn is_terminating(&self, uid: &str) -> Option<bool> {
        self.contents.codec.is_terminating(&self.object, uid)
    }

    /// `spec.nodeName`, unless it is empty.
    #[must_use]
    pub fn node_name(&self) -> Option<&str> {
        let name = self.object.field(0);
        (self.contents.codec.has_node_name() && !name.is_empty()).then_some(name)
    }
}

impl Cache {
    /// The newest version of a core object in any running feed. Unlike a view, this starts no feed
    /// and keeps none running.
    #[must_use]
    pub fn peek(&self, resource: &str, namespace: &str, name: &str) -> Option<FeedEntry> {
        let entry = |encoding| {
            let contents = self.feed("", "v1", resource, encoding)?.current()?;
            let object = contents.get(&object::key(namespace, name))?;
            Some(FeedEntry { contents, object })
        };
        let entries = [Encoding::Json, Encoding::Protobuf].into_iter();
        entries
            .filter_map(entry)
            .max_by_key(|entry| entry.object.resource_version())
    }

    /// A resource's objects as JSON, whether or not the policy names it. The first call starts the
    /// feed. `None` while the feed is loading, disconnected, behind or over the memory limit.
    #[must_use]
    pub fn view(&self, group: &str, version: &str, resource: &str) -> Option<View> {
        let mut key = FeedKey::usual(group, version, resource);
        key.encoding = Encoding::Json;
        let running = self.feed(group, version, resource, key.encoding);
        View::of(&*running.or_else(|| self.start_viewed_feed(key))?)
    }

    /// As [`Cache::view`], but from a feed in any encoding, so [`Object::json`] must not be used.
    #[must_use]
    pub fn metadata_view(&self, group: &str, version: &str, resource: &str) -> Option<View> {
        // The last of equals wins. A view keeps its feed running, so the clients' one is preferred.
        let running = [Encoding::Json, Encoding::Protobuf]
            .into_iter()
            .filter_map(|encoding| self.feed(group, version, resource, encoding))
            .max_by_key(|feed| (feed.contents().is_some(), feed.has_clients(clock::now())));
        let start = || self.start_viewed_feed(FeedKey::usual(group, version, resource));
        View::of(&*running.or_else(start)?)
    }

    /// Whether a feed of this core resource is waiting for memory.
    #[must_use]
    pub fn lacks_room_for(&self, resource: &str) -> bool {
        let feeds = self.feeds.load();
        let mut feeds = feeds.iter().filter(|feed| feed.key.is_core(resource));
        feeds.any(|feed| feed.link.borrow().phase == Phase::TooLarge)
    }

    fn start_viewed_feed(&self, key: FeedKey) -> Option<Arc<Feed>> {
        let _changing = self.changing_feeds.lock();
        let feed = self.find_or_spawn(key, FEEDS_MAX)?;
        feed.usage.note_view(clock::now());
        feed.usage.forget_requests();
        Some(feed)
    }
}

impl Feed {
    /// For a server without protobuf, such as the embedded one. Returns whether it had views.
    pub(crate) fn move_views_to_json(&self) -> bool {
        let key = &self.key;
        let must_move = key.encoding == Encoding::Protobuf && self.usage.is_viewed(clock::now());
        if must_move && let Some(cache) = self.shared.cache.upgrade() {
            drop(cache.view(&key.group, &key.version, &key.resource));
        }
        must_move
    }
}

impl View {
    fn of(feed: &Feed) -> Option<Self> {
        feed.usage.note_view(clock::now());
        let contents = feed.current()?;
        let (objects, revision) = contents.objects()?;
        Some(View {
            contents,
            objects,
            revision,
        })
    }

    /// Whether an object has a `deletionTimestamp`; `None` unless it exists with this UID.
    #[must_use]
    pub fn is_terminating(&self, namespace: &str, name: &str, uid: &str) -> Option<bool> {
        let object = self.get(namespace, name)?;
        self.contents.codec.is_terminating(object, uid)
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
        let (start, end) = keys.bounds();
        let bounds = (start.map(Arc::<str>::from), end.map(Arc::<str>::from));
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
