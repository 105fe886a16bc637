//! Chooses the batches that go when a class of callers has filled its part of the bin. No I/O.
//!
//! The heaviest user loses their oldest batch. A user's largest batch does not count towards their
//! weight: in a full bin, the deletion of one large namespace would otherwise evict itself.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};

/// The batches of one user, oldest first, each with its position among all and its size.
struct User<T> {
    batches: VecDeque<(usize, T, u64)>,
    total: u64,
    largest: u64,
}

/// Yields batches in the order in which they are evicted.
pub(super) struct Victims<T>(Vec<User<T>>);

impl<T> Victims<T> {
    /// Takes the user, id and size of each batch, oldest first.
    pub(super) fn new<'a>(batches: impl Iterator<Item = (&'a str, T, u64)>) -> Self {
        let mut users = HashMap::new();
        for (position, (user, id, size)) in batches.enumerate() {
            let user = users.entry(user).or_insert_with(|| User {
                batches: VecDeque::new(),
                total: 0,
                largest: 0,
            });
            user.batches.push_back((position, id, size));
            user.total = user.total + size;
            user.largest = user.largest.max(size);
        }
        Victims(users.into_values().collect())
    }
}

impl<T> Iterator for Victims<T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        let rank = |it: &&mut User<T>| {
            let oldest = it.batches.front().map(|it| it.0);
            oldest.map(|oldest| (it.total - it.largest, Reverse(oldest)))
        };
        let user = self.0.iter_mut().max_by_key(rank)?;
        let (_, id, size) = user.batches.pop_front()?;
        user.total -= size;
        if size == user.largest && user.batches.iter().all(|it| it.2 < size) {
            user.largest = user.batches.iter().map(|it| it.2).max().unwrap_or(0);
        }
        Some(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_user_goes_first_and_one_large_batch_last() {
        let batches = [
            ("admin", "precious", 1),
            ("tenant", "first", 10),
            ("tenant", "second", 10),
            ("tenant", "third", 10),
            ("other", "namespace", 50),
        ];
        let order: Vec<_> = Victims::new(batches.into_iter()).collect();
        assert_eq!(order, ["first", "second", "precious", "third", "namespace"]);
    }
}
