//! A token that a request has taken, kept so that a rejection by another rule can return it.

use std::sync::Arc;

use sluice_ratelimit::{Bucket, GlobalKey};

use super::live::LiveState;

#[derive(Debug)]
pub(super) enum Token {
    Local(Arc<Bucket>),
    Global(GlobalKey),
}

impl Token {
    pub(super) fn refund(self, live: &LiveState) {
        match self {
            Token::Local(bucket) => bucket.refund(),
            Token::Global(key) => live.global.refund(key),
        }
    }
}
