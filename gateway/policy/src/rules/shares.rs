//! Where a rule sends its requests: subsets of the cluster's endpoints, each with a share.

use std::sync::Arc;

use super::spec::SendSpec;

/// The subsets of a rule's `sendTo`; empty for a rule without one.
#[derive(Debug)]
pub(super) struct Shares {
    ranges: Box<[SubsetRange]>,
}

/// A subset and its part of the total weight, which begins where the previous part ends.
#[derive(Debug)]
struct SubsetRange {
    /// The sum of the weights up to and including its own.
    end: u64,
    subset: Arc<str>,
}

impl Shares {
    pub(super) fn new(spec: &[SendSpec]) -> Self {
        let mut end = 0;
        let ranges = spec.iter().map(|send| {
            end += u64::from(send.weight.get());
            SubsetRange {
                end,
                subset: Arc::from(send.subset.as_str()),
            }
        });
        Shares {
            ranges: ranges.collect(),
        }
    }

    pub(super) fn subsets(&self) -> impl Iterator<Item = &str> {
        self.ranges.iter().map(|range| &*range.subset)
    }

    /// One of the subsets, by random bits.
    pub(super) fn draw(&self, noise: u64) -> Option<&Arc<str>> {
        let last = self.ranges.last()?;
        if self.ranges.len() == 1 {
            return Some(&last.subset);
        }
        // The low bits are already used for the jitter of retry delays.
        let at = (noise >> 16) % last.end;
        let found = self.ranges.iter().find(|range| at < range.end);
        found.map(|range| &range.subset)
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;

    #[test]
    fn subsets_are_drawn_by_weight() {
        let send = |subset: &str, weight| SendSpec {
            subset: subset.to_owned(),
            weight: NonZeroU32::new(weight).unwrap(),
        };
        assert_eq!(Shares::new(&[]).draw(7), None);
        let shares = Shares::new(&[send("old", 9), send("new", 1)]);
        let drawn = (0..1_000u64).filter(|n| &**shares.draw(n << 16).unwrap() == "new");
        assert_eq!(drawn.count(), 100);
    }
}
