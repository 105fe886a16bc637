//! Compares an apiserver's object, list or streaming list with the cache's at the same version.
//!
//! The cache writes its result as it would for a client, and one parser reads both. `None` always
//! means that the two cannot be compared, as when the cache no longer has that version.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sluice_core::body::Body;
use sluice_kube::{EventKind, Framer};
use sluice_objects::protobuf::wire;
use sluice_objects::raw::{self, Event};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::copy::{BYTES_MAX, ResponseCopy};
use crate::barrier::Barrier;
use crate::codec::Encoding;
use crate::contents::Contents;
use crate::feed::{Feed, FeedData};
use crate::object::{self, parse_revision};
use crate::read::Operation;
use crate::selector::Selector;
use crate::serve::attempt::Attempt;
use crate::serve::list::{ListBody, ListOptions};

/// The events of one transaction share a version, and all of them arrive within this time.
const RECHECK_AFTER: Duration = Duration::from_millis(500);

enum Shape {
    /// With its key.
    Object(String),
    /// With the key that the page starts at.
    List(String),
    StreamingList,
}

/// What the cache needs to produce its own result for a read.
pub(super) struct Expected {
    feed: Arc<Feed>,
    contents: Arc<Contents>,
    barrier: Arc<Barrier>,
    selector: Arc<Selector>,
    shape: Shape,
}

/// The objects of a response.
struct Objects {
    revision: u64,
    items: Vec<Bytes>,
    has_more: bool,
}

pub(super) struct Difference {
    pub(super) revision: u64,
    /// Of one object that differs, or that one side lacks.
    pub(super) key: String,
}

impl Expected {
    pub(super) fn of(attempt: &Attempt<'_>, feed: &Arc<Feed>) -> Option<Self> {
        let read = &attempt.read;
        let shape = match &read.operation {
            Operation::Get => Shape::Object(object::key(read.namespace, attempt.info.name())),
            Operation::List(paging) => Shape::List(paging.start.clone()),
            Operation::Watch(options)
                if options.sends_bookmarks && attempt.info.send_initial_events() == Some(true) =>
            {
                Shape::StreamingList
            }
            Operation::Watch(_) => return None,
        };
        let FeedData { contents, barrier } = feed.data()?;
        Some(Expected {
            selector: Arc::new(attempt.selector(&contents)?),
            feed: feed.is_ready().then(|| Arc::clone(feed))?,
            contents,
            barrier,
            shape,
        })
    }

    pub(super) fn encoding(&self) -> Encoding {
        self.feed.key.encoding
    }

    pub(super) fn resource(&self) -> String {
        self.feed.key.name()
    }

    pub(super) async fn compare(&self, copy: &mut ResponseCopy) -> Option<Result<(), Difference>> {
        let theirs = self.read(copy).await?;
        let contents = &self.contents;
        let revision = theirs.revision;
        if contents.revision() < revision {
            // A list has the cluster's version, which a quiet feed learns only through a proof.
            tokio::select! {
                biased;
                () = contents.reached(revision) => {}
                _ = self.barrier.pass(contents, Duration::ZERO) => {}
            }
            (contents.revision() >= revision).then_some(())?;
        }
        if odd_item(&self.own_items(&theirs).await?, &theirs.items).is_none() {
            return Some(Ok(()));
        }
        sleep(RECHECK_AFTER).await;
        let odd = odd_item(&self.own_items(&theirs).await?, &theirs.items);
        // Retired contents are empty.
        (!contents.retired.is_cancelled()).then_some(())?;
        let key = odd.map(|item| match &self.shape {
            Shape::Object(key) => key.clone(),
            Shape::List(_) | Shape::StreamingList => raw::item(self.encoding(), &item, &[])
                .map(|it| object::key(&it.namespace, &it.name))
                .unwrap_or_default(),
        });
        Some(key.map_or(Ok(()), |key| Err(Difference { revision, key })))
    }

    async fn read(&self, copy: &mut ResponseCopy) -> Option<Objects> {
        let encoding = self.encoding();
        if let Shape::StreamingList = self.shape {
            let mut events = InitialEvents::new(encoding);
            while events.revision.is_none() {
                events.push(copy.next().await?)?;
            }
            return Some(Objects {
                revision: events.revision?,
                items: events.items,
                has_more: false,
            });
        }
        // An apiserver indents JSON for curl and browsers, and the cache never does.
        let body = copy.collect().await.filter(|it| !it.starts_with(b"{\n"))?;
        match self.shape {
            Shape::Object(_) => read_object(encoding, &body),
            Shape::List(_) | Shape::StreamingList => read_list(encoding, body).await,
        }
    }

    async fn own_items(&self, theirs: &Objects) -> Option<Vec<Bytes>> {
        match &self.shape {
            Shape::Object(key) => self.own_object(key, theirs.revision),
            Shape::List(start) => self.own_list(start, theirs).await,
            Shape::StreamingList => self.own_events(theirs).await,
        }
    }

    fn own_object(&self, key: &str, revision: u64) -> Option<Vec<Bytes>> {
        let Some(held) = self.contents.get(key) else {
            // Only the history can show that it has not been deleted since.
            let mut changes = self.contents.changes(revision, u64::MAX)?.into_iter();
            let has_changed = changes.any(|change| change.old.is_some_and(|old| *old.key == *key));
            return (!has_changed).then(Vec::new);
        };
        let codec = self.contents.codec_for(&self.selector);
        (held.resource_version() <= revision).then(|| vec![codec.whole_object(&held).into()])
    }

    async fn own_list(&self, start: &str, theirs: &Objects) -> Option<Vec<Bytes>> {
        // An apiserver may end a page early. After a last page, one further item shows a surplus.
        let limit = theirs.items.len() as u64 + u64::from(!theirs.has_more);
        (limit > 0).then_some(())?;
        let contents = &self.contents;
        let selector = &self.selector;
        let snapshot = contents.snapshot(selector, start, Some(theirs.revision))?;
        let options = ListOptions {
            limit: Some(limit),
            accepts_gzip: false,
            deadline: None,
        };
        let responses = &self.feed.shared.responses;
        let body = ListBody::new(responses, contents, snapshot, selector, options);
        let body = Body::boxed(Box::pin(body).await);
        let body = body.collect_up_to(2 * BYTES_MAX).await.ok()?;
        Some(read_list(self.encoding(), body).await?.items)
    }

    async fn own_events(&self, theirs: &Objects) -> Option<Vec<Bytes>> {
        let contents = &self.contents;
        let selector = &self.selector;
        let codec = contents.codec_for(selector);
        let snapshot = contents.snapshot(selector, "", Some(theirs.revision))?;
        let limit = theirs.items.len() as u64 + 1;
        let mut page = Box::pin(snapshot.page(codec, selector, Some(limit))).await;
        (page.bytes <= 2 * BYTES_MAX).then_some(())?;
        let mut stream = Vec::new();
        page.items.take_while(|object| {
            codec.write_event(&mut stream, "ADDED", &object.stored.read());
            true
        });
        codec.write_bookmark(&mut stream, theirs.revision, true);
        let mut events = InitialEvents::new(self.encoding());
        let reading = spawn_blocking(move || events.push(stream.into()).map(|()| events.items));
        reading.await.ok()?
    }
}

/// An item that only one side has. Older apiservers list from their own cache in any order.
fn odd_item(ours: &[Bytes], theirs: &[Bytes]) -> Option<Bytes> {
    if ours == theirs {
        return None;
    }
    let [ours, theirs] = [ours, theirs].map(|it| it.iter().collect::<BTreeSet<_>>());
    ours.symmetric_difference(&theirs).next().copied().cloned()
}

fn read_object(encoding: Encoding, body: &Bytes) -> Option<Objects> {
    let message = match encoding {
        Encoding::Json => &**body,
        Encoding::Protobuf => {
            let (_, message) = wire::open(body).ok()?;
            message
        }
    };
    let item = raw::item(encoding, message, &[]).ok()?;
    Some(Objects {
        revision: parse_revision(item.resource_version).ok()?,
        items: vec![body.clone()],
        has_more: false,
    })
}

async fn read_list(encoding: Encoding, body: Bytes) -> Option<Objects> {
    let list = spawn_blocking(move || raw::list(encoding, &body));
    let list = list.await.ok()?.ok()?;
    Some(Objects {
        revision: parse_revision(&list.resource_version).ok()?,
        has_more: !list.continue_token.is_empty(),
        items: list.items,
    })
}

/// Reads a streaming list up to the bookmark that ends it.
struct InitialEvents {
    encoding: Encoding,
    framer: Framer,
    items: Vec<Bytes>,
    /// Set once the items are complete.
    revision: Option<u64>,
}

impl InitialEvents {
    fn new(encoding: Encoding) -> Self {
        InitialEvents {
            encoding,
            framer: Framer::new(encoding, BYTES_MAX),
            items: Vec::new(),
            revision: None,
        }
    }

    fn push(&mut self, data: Bytes) -> Option<()> {
        self.framer.push(data);
        while let Some(frame) = self.framer.pop().ok()? {
            match raw::event(self.encoding, &frame).ok()?.ok()? {
                Event::Added(object) => self.items.push(object),
                Event::Bookmark(version) => {
                    if EventKind::of(self.encoding, &frame) == EventKind::FinalBookmark {
                        self.revision = Some(parse_revision(&version).ok()?);
                        break;
                    }
                }
                Event::Modified(_) | Event::Deleted(_) => return None,
            }
        }
        Some(())
    }
}
