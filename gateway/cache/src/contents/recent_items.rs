//! The objects that this thread has lately decompressed for events.
//!
//! The watchers of an event run one after another, and each writes its own batch of events.

use std::cell::RefCell;
use std::collections::VecDeque;

use foldhash::HashMap;

use crate::object::Object;

/// About 200 pods, which is a batch of a quarter of a second at 800 events a second.
const BYTES_MAX: usize = 2 << 20;

thread_local! {
    static RECENT: RefCell<RecentItems> = RefCell::default();
}

#[derive(Default)]
struct RecentItems {
    by_serial: HashMap<u64, Vec<u8>>,
    /// Oldest first.
    serials: VecDeque<u64>,
    bytes: usize,
}

impl RecentItems {
    fn get(&mut self, object: &Object) -> &[u8] {
        while self.bytes > BYTES_MAX
            && let Some(oldest) = self.serials.pop_front()
        {
            self.bytes -= self.by_serial.remove(&oldest).map_or(0, |item| item.len());
        }
        self.by_serial.entry(object.serial).or_insert_with(|| {
            self.serials.push_back(object.serial);
            self.bytes += object.stored.len();
            object.stored.read().into_owned()
        })
    }
}

/// Passes the object's bytes to `write`.
pub(super) fn with_item(object: &Object, write: impl FnOnce(&[u8])) {
    if object.stored.is_difference() {
        RECENT.with_borrow_mut(|recent| write(recent.get(object)));
    } else {
        write(&object.stored.read());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::Encoding;
    use crate::codec::tests::pod_codec;
    use crate::contents::workloads::Pod;

    #[test]
    fn an_object_is_read_once_until_newer_ones_displace_it() {
        let codec = pod_codec(Encoding::Protobuf);
        let item = Pod::new("a", 0, 0, &mut fastrand::Rng::with_seed(0)).item(codec.encoding, 1);
        let decode = || codec.decode_item(&item).unwrap();
        let mut recent = RecentItems::default();
        let first = decode();
        let address = recent.get(&first).as_ptr();
        assert_eq!(recent.get(&decode()), item);
        assert_eq!(recent.get(&first).as_ptr(), address);
        for _ in 0..=BYTES_MAX / item.len() {
            recent.get(&decode());
        }
        assert!(!recent.by_serial.contains_key(&first.serial));
        assert!(recent.bytes <= BYTES_MAX + item.len());
    }
}
