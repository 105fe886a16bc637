//! Validates a transaction independently of the state: its size, its keys, and that no key changes
//! twice.
//!
//! Along any path through the branches, a key may be put once, and not within a range that the path
//! deletes. Each revision then changes a key at most once, which histories and watches rely on. The
//! two branches of a transaction exclude each other, and may touch the same keys.
//!
//! This is stricter than etcd, which accepts two forms that give two events for one key in one
//! revision: a nested delete of what an earlier sibling puts, and an open-ended delete beside a
//! put.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::txn::{Op, Put, Txn};
use crate::{Error, KeyRange};

/// The most that a put takes on disk besides its key and value, by etcd's estimate.
const PUT_OVERHEAD: usize = 256;

/// The limits on a transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Operations along one path.
    pub(crate) ops: usize,
    /// Bytes of keys and values in it.
    pub(crate) bytes: usize,
}

/// Validates a transaction before it is queued, and returns its size in bytes.
///
/// # Errors
/// `TooLarge`, `TooManyOps`, `EmptyKey` or `DuplicateKey`.
pub(crate) fn check(txn: &Txn, limits: Limits) -> Result<usize, Error> {
    let bytes = size(txn);
    if bytes > limits.bytes {
        let limit = limits.bytes;
        return Err(Error::TooLarge { bytes, limit });
    }
    check_count(txn, limits.ops, limits.ops)?;
    check_names(txn)?;
    if let ([_] | [], [_] | []) = (txn.success.as_slice(), txn.failure.as_slice()) {
        let nested = |op: &Op| matches!(op, Op::Txn(_));
        if !txn.success.iter().chain(&txn.failure).any(nested) {
            return Ok(bytes);
        }
    }
    for branch in [&txn.success, &txn.failure] {
        check_branch(branch)?;
    }
    Ok(bytes)
}

/// The most bytes that its puts can add to the log, in either branch. A put that keeps the current
/// value is counted without that value.
pub(crate) fn growth(txn: &Txn) -> usize {
    let of = |ops: &[Op]| -> usize {
        let bytes = ops.iter().map(|op| match op {
            Op::Put(put) => PUT_OVERHEAD + put.key.len() + put.value.as_ref().map_or(0, Bytes::len),
            Op::Txn(inner) => growth(inner),
            Op::Range(_) | Op::Delete(_) => 0,
        });
        bytes.sum()
    };
    of(&txn.success).max(of(&txn.failure))
}

/// Whether no branch contains a write.
pub(crate) fn is_read_only(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match op {
        Op::Range(_) => true,
        Op::Txn(inner) => is_read_only(inner),
        Op::Put(_) | Op::Delete(_) => false,
    })
}

fn size(txn: &Txn) -> usize {
    let compares: usize = txn.compares.iter().map(|c| range_size(&c.range)).sum();
    let ops = txn.success.iter().chain(&txn.failure).map(|op| match op {
        Op::Range(query) => range_size(&query.range),
        Op::Put(put) => put.key.len() + put.value.as_ref().map_or(0, Bytes::len),
        Op::Delete(delete) => range_size(&delete.range),
        Op::Txn(inner) => size(inner),
    });
    compares + ops.sum::<usize>()
}

fn range_size(range: &KeyRange) -> usize {
    range.start().len() + range.end().map_or(0, <[u8]>::len)
}

/// As in etcd, each level's longest list is subtracted from the limit for nested levels.
fn check_count(txn: &Txn, left: usize, limit: usize) -> Result<(), Error> {
    let lists = [txn.compares.len(), txn.success.len(), txn.failure.len()];
    let widest = lists.into_iter().max().unwrap_or(0);
    if widest > left {
        let count = limit - left + widest;
        return Err(Error::TooManyOps { count, limit });
    }
    for op in txn.success.iter().chain(&txn.failure) {
        if let Op::Txn(inner) = op {
            check_count(inner, left - widest, limit)?;
        }
    }
    Ok(())
}

fn check_names(txn: &Txn) -> Result<(), Error> {
    let nameless = |range: &KeyRange| matches!(range, KeyRange::Key(key) if key.is_empty());
    if txn.compares.iter().any(|compare| nameless(&compare.range)) {
        return Err(Error::EmptyKey);
    }
    for op in txn.success.iter().chain(&txn.failure) {
        let is_bad = match op {
            Op::Range(query) => nameless(&query.range),
            Op::Put(put) => put.key.is_empty(),
            Op::Delete(delete) => nameless(&delete.range),
            Op::Txn(inner) => {
                check_names(inner)?;
                false
            }
        };
        if is_bad {
            return Err(Error::EmptyKey);
        }
    }
    Ok(())
}

/// What one branch may put and delete.
#[derive(Default)]
struct Touched<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<&'a KeyRange>,
}

fn check_branch(ops: &[Op]) -> Result<Touched<'_>, Error> {
    let mut all = Touched::default();
    for op in ops {
        let mut here = Touched::default();
        match op {
            Op::Range(_) => {}
            Op::Put(Put { key, .. }) => drop(here.puts.insert(key)),
            Op::Delete(delete) => here.deletes.push(&delete.range),
            Op::Txn(inner) => {
                // Only one of the two runs, so they may touch the same keys.
                for branch in [&inner.success, &inner.failure] {
                    let touched = check_branch(branch)?;
                    here.puts.extend(touched.puts);
                    here.deletes.extend(touched.deletes);
                }
            }
        }
        let again = here.puts.iter().any(|key| all.puts.contains(key));
        let hit = |puts: &BTreeSet<&[u8]>, deletes: &[&KeyRange]| {
            deletes.iter().any(|range| {
                let from = puts.range(range.start()..);
                from.take(1).any(|key| range.contains(key))
            })
        };
        if again || hit(&here.puts, &all.deletes) || hit(&all.puts, &here.deletes) {
            return Err(Error::DuplicateKey);
        }
        all.puts.extend(here.puts);
        all.deletes.extend(here.deletes);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LeaseId;
    use crate::txn::Delete;

    const LIMITS: Limits = Limits {
        ops: 4,
        bytes: 1000,
    };

    fn put(key: &'static str) -> Op {
        Op::Put(Put {
            key: Bytes::from_static(key.as_bytes()),
            value: Some(Bytes::from_static(b"v")),
            lease: Some(LeaseId::NONE),
            want_previous: false,
        })
    }

    fn delete(prefix: &str) -> Op {
        Op::Delete(Delete {
            range: KeyRange::prefix(prefix.as_bytes()),
            want_previous: false,
        })
    }

    fn then(success: Vec<Op>, failure: Vec<Op>) -> Txn {
        Txn {
            compares: Vec::new(),
            success,
            failure,
        }
    }

    /// Operations in short: `p` puts the key, `d` deletes it, `f` deletes it and all after it, `o`
    /// deletes another; `(..|..)` is a transaction with its two branches.
    fn parse(text: &mut std::str::Chars<'_>) -> Vec<Op> {
        let mut ops = Vec::new();
        while let Some(letter) = text.next() {
            ops.push(match letter {
                'p' => put("/a"),
                'd' => delete("/a"),
                'f' => Op::Delete(Delete {
                    range: KeyRange::From(Bytes::from_static(b"/a")),
                    want_previous: false,
                }),
                'o' => delete("/o"),
                '(' => {
                    let success = parse(text);
                    Op::Txn(then(success, parse(text)))
                }
                _ => return ops,
            });
        }
        ops
    }

    /// etcd 3.7.3 rejects these too.
    #[test]
    fn no_path_changes_a_key_twice() {
        let refused = [
            "pp",
            "pd",
            "dp",
            "p(p|)",
            "p(|p)",
            "p(d|)",
            "(d|)p",
            "d(p|)",
            "(p|)d",
            "(p|)(p|)",
            "(p|)(|p)",
            "(d|)(p|)",
            "((p|d)|p)d",
            "(p|p)(p|p)",
        ];
        // etcd accepts these; see the module's documentation.
        let refused_by_us = ["(p|)(d|)", "(p|)(|d)", "pf", "fp"];
        for text in refused.iter().chain(&refused_by_us) {
            for is_success in [true, false] {
                let ops = parse(&mut text.chars());
                let txn = if is_success {
                    then(ops, vec![])
                } else {
                    then(vec![], ops)
                };
                let result = check(&txn, LIMITS);
                assert!(matches!(result, Err(Error::DuplicateKey)), "{text}");
            }
        }
        for text in [
            "po",
            "(p|p)",
            "(p|d)",
            "(d|p)",
            "((p|)|p)",
            "o(p|p)",
            "dd(d|)",
            "(d|)(d|d)",
            "dodo",
        ] {
            let ops = parse(&mut text.chars());
            check(&then(ops.clone(), ops), LIMITS).expect(text);
        }
    }

    #[test]
    fn growth_is_that_of_the_larger_branch() {
        let one = PUT_OVERHEAD + "/av".len();
        for (text, puts) in [
            ("", 0),
            ("do", 0),
            ("p", 1),
            ("pod", 1),
            ("(p|)", 1),
            ("(p|p)", 1),
            ("((p|d)|pp)o", 2),
            ("(p|)(|p)", 2),
        ] {
            let ops = parse(&mut text.chars());
            assert_eq!(growth(&then(ops.clone(), vec![])), puts * one, "{text}");
            assert_eq!(growth(&then(vec![], ops.clone())), puts * one, "{text}");
            let both = then(ops, vec![put("/b"), put("/c")]);
            assert_eq!(growth(&both), puts.max(2) * one, "{text}");
        }
    }

    #[test]
    fn levels_share_the_limit_of_operations() {
        let two = || vec![delete("/a"), delete("/b")];
        check(&then(two(), vec![]), LIMITS).unwrap();
        let mut outer = two();
        outer.push(Op::Txn(then(two(), vec![])));
        let result = check(&then(outer, vec![]), LIMITS);
        assert!(matches!(
            result,
            Err(Error::TooManyOps { count: 5, limit: 4 })
        ));
    }
}
