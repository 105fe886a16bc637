//! Collects the results of many writes for one reader.
//!
//! A connection has hundreds of writes in flight, and one batch completes many of them. Their
//! results go into one mailbox, and the reader is woken once. The inbox's capacity limits the
//! writes in flight, and so the mailbox too.
//!
//! An idle sequencer can instead deliver the results on its own thread ([`InlineDelivery`]), which
//! saves a context switch.

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::task::Context;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use super::request::TxnAttempt;
use crate::Error;

/// The result of the write with this ticket.
#[derive(Debug)]
pub(crate) struct Completion {
    pub(crate) ticket: u64,
    pub(crate) outcome: Result<TxnAttempt, Error>,
}

/// Delivers a mailbox's results on the thread that produced them.
pub(crate) trait InlineDelivery: Send + Sync {
    /// Returns `false` if the reader is busy and must be woken instead. Never blocks.
    fn deliver_inline(&self) -> bool;
}

/// The results that wait for one reader.
#[derive(Default)]
pub(crate) struct Mailbox {
    completions: Mutex<Vec<Completion>>,
    reader: AtomicWaker,
    inline_delivery: OnceLock<Weak<dyn InlineDelivery>>,
}

impl fmt::Debug for Mailbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let completions = self.completions.lock().len();
        f.debug_struct("Mailbox")
            .field("letters", &completions)
            .finish_non_exhaustive()
    }
}

impl Mailbox {
    /// Lets `inline_delivery` deliver the results for as long as it exists.
    pub(crate) fn set_inline_delivery(&self, inline_delivery: Weak<dyn InlineDelivery>) {
        // A mailbox has one reader, which calls this once.
        let _first = self.inline_delivery.set(inline_delivery);
    }

    fn deliver_inline(&self) {
        let inline_delivery = self.inline_delivery.get().and_then(Weak::upgrade);
        if !inline_delivery.is_some_and(|inline_delivery| inline_delivery.deliver_inline()) {
            self.reader.wake();
        }
    }

    /// Adds a result, and returns whether it is the first, so that the reader must be woken.
    fn put(&self, completion: Completion) -> bool {
        let mut completions = self.completions.lock();
        completions.push(completion);
        completions.len() == 1
    }

    /// Adds a result and wakes the reader.
    pub(crate) fn put_and_wake(&self, completion: Completion) {
        if self.put(completion) {
            self.reader.wake();
        }
    }

    /// Moves all results to `into`, and registers the task of `cx` for the next one.
    pub(crate) fn take(&self, cx: &Context<'_>, into: &mut Vec<Completion>) {
        self.reader.register(cx.waker());
        let mut completions = self.completions.lock();
        if into.is_empty() {
            std::mem::swap(&mut *completions, into);
        } else {
            into.append(&mut completions);
        }
    }
}

/// Sends one write's result to a mailbox. If it is dropped unused, it reports an unknown outcome.
#[derive(Debug)]
pub(crate) struct CompletionSender {
    mailbox: Arc<Mailbox>,
    ticket: u64,
    is_sent: bool,
}

impl CompletionSender {
    pub(crate) fn new(mailbox: &Arc<Mailbox>, ticket: u64) -> Self {
        CompletionSender {
            mailbox: Arc::clone(mailbox),
            ticket,
            is_sent: false,
        }
    }

    /// Sends the result and wakes the reader.
    pub(crate) fn send(mut self, outcome: Result<TxnAttempt, Error>) {
        self.is_sent = true;
        let ticket = self.ticket;
        self.mailbox.put_and_wake(Completion { ticket, outcome });
    }

    /// Sends the result, and leaves waking the reader to `wake_list`.
    fn send_with(mut self, outcome: Result<TxnAttempt, Error>, wake_list: &mut WakeList) {
        self.is_sent = true;
        let ticket = self.ticket;
        if self.mailbox.put(Completion { ticket, outcome }) {
            wake_list.mailboxes.push(Arc::clone(&self.mailbox));
        }
    }
}

impl Drop for CompletionSender {
    fn drop(&mut self) {
        if !self.is_sent {
            let outcome = Err(Error::Uncertain {
                reason: "the sequencer stopped before it responded".to_owned(),
            });
            let ticket = self.ticket;
            self.mailbox.put_and_wake(Completion { ticket, outcome });
        }
    }
}

/// Mailboxes that have new results, and whose readers have not been woken yet.
#[derive(Debug, Default)]
pub(crate) struct WakeList {
    mailboxes: Vec<Arc<Mailbox>>,
}

impl WakeList {
    pub(crate) fn add(&mut self, sender: CompletionSender, outcome: Result<TxnAttempt, Error>) {
        sender.send_with(outcome, self);
    }

    /// Wakes all the readers.
    pub(crate) fn wake_all(&mut self) {
        for mailbox in self.mailboxes.drain(..) {
            mailbox.reader.wake();
        }
    }

    /// Delivers inline if there is a single reader, and otherwise wakes them all.
    pub(crate) fn deliver_inline(&mut self) {
        if self.mailboxes.len() > 1 {
            return self.wake_all();
        }
        for mailbox in self.mailboxes.drain(..) {
            mailbox.deliver_inline();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};

    use super::*;
    use crate::Revision;
    use crate::txn::TxnResult;

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn answer(revision: u64) -> Result<TxnAttempt, Error> {
        Ok(TxnAttempt::Done(TxnResult {
            revision: Revision::new(revision),
            succeeded: true,
            answers: Vec::new(),
        }))
    }

    #[test]
    fn batch_of_results_wakes_its_reader_once() {
        let wakes = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&wakes));
        let cx = Context::from_waker(&waker);
        let mailbox = Arc::new(Mailbox::default());
        let mut completions = Vec::new();
        mailbox.take(&cx, &mut completions);
        let mut wake_list = WakeList::default();
        for ticket in 0..5 {
            wake_list.add(CompletionSender::new(&mailbox, ticket), answer(ticket));
        }
        assert_eq!(wakes.0.load(Ordering::Relaxed), 0);
        wake_list.wake_all();
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
        mailbox.take(&cx, &mut completions);
        let tickets: Vec<u64> = completions
            .iter()
            .map(|completion| completion.ticket)
            .collect();
        assert_eq!(tickets, [0, 1, 2, 3, 4]);
    }

    struct FakeDelivery {
        calls: AtomicUsize,
        can_deliver: bool,
    }

    impl InlineDelivery for FakeDelivery {
        fn deliver_inline(&self) -> bool {
            self.calls.fetch_add(1, Ordering::Relaxed);
            self.can_deliver
        }
    }

    #[test]
    fn inline_delivery_falls_back_to_waking_the_reader() {
        for can in [true, false] {
            let wakes = Arc::new(WakeCounter::default());
            let fake = Arc::new(FakeDelivery {
                calls: 0.into(),
                can_deliver: can,
            });
            let waker = Waker::from(Arc::clone(&wakes));
            let one = Arc::new(Mailbox::default());
            let two = Arc::new(Mailbox::default());
            for mailbox in [&one, &two] {
                mailbox.take(&Context::from_waker(&waker), &mut Vec::new());
                let inline_delivery: Arc<dyn InlineDelivery> = Arc::clone(&fake) as _;
                mailbox.set_inline_delivery(Arc::downgrade(&inline_delivery));
            }
            let mut wake_list = WakeList::default();
            wake_list.add(CompletionSender::new(&one, 1), answer(1));
            wake_list.deliver_inline();
            assert_eq!(fake.calls.load(Ordering::Relaxed), 1);
            assert_eq!(wakes.0.load(Ordering::Relaxed), usize::from(!can));
            let both = [&one, &two];
            for mailbox in both {
                mailbox.take(&Context::from_waker(&waker), &mut Vec::new());
                wake_list.add(CompletionSender::new(mailbox, 2), answer(2));
            }
            wake_list.deliver_inline();
            assert_eq!(
                fake.calls.load(Ordering::Relaxed),
                1,
                "two readers are woken"
            );
            assert_eq!(wakes.0.load(Ordering::Relaxed), 2 + usize::from(!can));
            // If the inline delivery has been dropped, the reader is woken.
            drop(fake);
            one.take(&Context::from_waker(&waker), &mut Vec::new());
            wake_list.add(CompletionSender::new(&one, 3), answer(3));
            wake_list.deliver_inline();
            assert_eq!(wakes.0.load(Ordering::Relaxed), 3 + usize::from(!can));
        }
    }

    #[test]
    fn dropped_sender_reports_an_unknown_outcome() {
        let mailbox = Arc::new(Mailbox::default());
        drop(CompletionSender::new(&mailbox, 7));
        let mut completions = Vec::new();
        mailbox.take(&Context::from_waker(Waker::noop()), &mut completions);
        let [completion] = completions.as_slice() else {
            panic!("one letter, not {completions:?}");
        };
        assert_eq!(completion.ticket, 7);
        assert!(matches!(completion.outcome, Err(Error::Uncertain { .. })));
    }
}
