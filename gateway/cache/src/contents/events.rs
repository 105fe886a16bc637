//! Turns changes into the events that one watcher sees.

use std::cell::RefCell;

use bytes::Bytes;

use super::recent_items::with_item;
use super::ring::Change;
use crate::codec::{Codec, Form};
use crate::object::Object;
use crate::selector::Selector;

thread_local! {
    /// The last single event that this thread encoded. Watchers that keep up all want the same one.
    static LAST_EVENT: RefCell<Option<(EventId, Bytes)>> = const { RefCell::new(None) };
}

/// Events with equal ids are encoded as equal bytes.
#[derive(PartialEq, Eq)]
struct EventId {
    event_type: &'static str,
    serial: u64,
    revision: u64,
    form: Form,
}

#[derive(Clone, Copy)]
struct Event<'a> {
    event_type: &'static str,
    object: &'a Object,
    revision: u64,
}

/// One piece of a watch's body.
pub(super) struct EventFrame<'a> {
    codec: &'a Codec,
    /// The first event, which is encoded only when a second one follows or the frame is finished.
    single: Option<Event<'a>>,
    out: Vec<u8>,
}

impl<'a> EventFrame<'a> {
    pub(super) fn new(codec: &'a Codec) -> Self {
        EventFrame {
            codec,
            single: None,
            out: Vec::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.out.len() + self.single.map_or(0, |it| it.object.stored.len())
    }

    /// An object that enters the selection is added, and one that leaves it is deleted. Returns
    /// whether the change made an event.
    pub(super) fn add(&mut self, change: &'a Change, selector: &Selector) -> bool {
        let selected = |object: Option<&'a Object>| object.filter(|it| selector.matches(it));
        let (event_type, object) = match (
            selected(change.old.as_deref()),
            selected(change.new.as_deref()),
        ) {
            (None, None) => return false,
            (None, Some(new)) => ("ADDED", new),
            (Some(_), Some(new)) => ("MODIFIED", new),
            (Some(old), None) => ("DELETED", old),
        };
        let event = Event {
            event_type,
            object,
            revision: change.revision,
        };
        match self.single.take() {
            None if self.out.is_empty() => self.single = Some(event),
            first => first
                .into_iter()
                .chain([event])
                .for_each(|it| self.write(it)),
        }
        true
    }

    fn write(&mut self, event: Event<'_>) {
        let codec = self.codec;
        let out = &mut self.out;
        with_item(event.object, |item| match event.event_type {
            "DELETED" => codec.write_deleted(out, event.object, item, event.revision),
            other => codec.write_event(out, other, item),
        });
    }

    pub(super) fn finish(mut self) -> Bytes {
        let Some(event) = self.single else {
            return self.out.into();
        };
        let id = EventId {
            event_type: event.event_type,
            serial: event.object.serial,
            revision: event.revision,
            form: self.codec.form,
        };
        LAST_EVENT.with_borrow_mut(|last| match last {
            Some((last_id, bytes)) if *last_id == id => bytes.clone(),
            _ => {
                self.write(event);
                let (_, bytes) = last.insert((id, self.out.into()));
                bytes.clone()
            }
        })
    }
}
