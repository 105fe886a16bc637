//! What a replica writes to the key, big-endian.
//!
//! | bytes | what |
//! | --- | --- |
//! | 1 | the format, 1 |
//! | 16 | the sender: a random number of its process |
//! | 8 | when, in nanoseconds of its own clock; nobody else reads it |
//! | 40 each | rule (8), fields (16), the quota's interval in nanoseconds (8) and burst (4), admissions (4) |

use std::num::NonZeroU32;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use sluice_ratelimit::{GlobalKey, Moment, Quota, Usage};

const FORMAT: u8 = 1;

/// Keys in one report: 640 KiB, where an etcd takes 1.5 MiB; 80,000 different ones a second.
pub(super) const KEYS_MAX: usize = 16_384;

/// One replica's usage since its last report, in the format of the module's table.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) by: u128,
    pub(super) at: Moment,
    pub(super) spent: Vec<Usage>,
}

impl Report {
    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = vec![FORMAT];
        bytes.put_u128(self.by);
        bytes.put_u64(self.at.as_nanos());
        for Usage { key, quota, count } in &self.spent {
            bytes.put_u64(key.rule);
            bytes.put_u128(key.fields);
            bytes.put_u64(u64::try_from(quota.interval().as_nanos()).unwrap_or(u64::MAX));
            bytes.put_u32(quota.burst().get());
            bytes.put_u32(*count);
        }
        bytes.into()
    }

    /// `None` for anything but a whole report of this format.
    pub(super) fn decode(mut bytes: &[u8]) -> Option<Report> {
        bytes.try_get_u8().ok().filter(|it| *it == FORMAT)?;
        let by = bytes.try_get_u128().ok()?;
        let at = Moment::from_nanos(bytes.try_get_u64().ok()?);
        let mut spent = Vec::new();
        while !bytes.is_empty() {
            let rule = bytes.try_get_u64().ok()?;
            let fields = bytes.try_get_u128().ok()?;
            let interval = Duration::from_nanos(bytes.try_get_u64().ok()?);
            let burst = NonZeroU32::new(bytes.try_get_u32().ok()?)?;
            spent.push(Usage {
                key: GlobalKey { rule, fields },
                quota: Quota::every(interval, burst).ok()?,
                count: bytes.try_get_u32().ok()?,
            });
        }
        Some(Report { by, at, spent })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_read_whole_or_not_at_all() {
        let spent = Usage {
            key: GlobalKey { rule: 3, fields: 4 },
            quota: Quota::per_second(NonZeroU32::MIN, NonZeroU32::MIN).unwrap(),
            count: 5,
        };
        let report = Report {
            by: 1,
            at: Moment::from_nanos(2),
            spent: vec![spent],
        };
        let bytes = report.encode();
        assert_eq!(Report::decode(&bytes), Some(report));
        let whole = (0..=bytes.len()).filter(|end| Report::decode(&bytes[..*end]).is_some());
        assert_eq!(whole.collect::<Vec<_>>(), [25, 65]);
        // Another format, an interval of centuries, no burst.
        for (at, byte) in [(0, 2), (49, 0xff), (60, 0)] {
            let mut spoilt = bytes.to_vec();
            spoilt[at] = byte;
            assert_eq!(Report::decode(&spoilt), None, "byte {at}");
        }
    }
}
