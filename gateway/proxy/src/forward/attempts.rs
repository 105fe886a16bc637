//! What became of each attempt to get a request answered, told to whoever has asked for it by an
//! extension of the request. Nobody else pays for it: no clock is read and nothing is kept.

use std::sync::Arc;
use std::time::Instant;

use http::{Extensions, StatusCode};
use parking_lot::Mutex;
use sluice_core::runtime::clock;

use super::failure::Failure;

/// Asks for a request's attempts, and has them; clones are the same. Bound: as many as there may be
/// attempts.
#[derive(Clone, Debug, Default)]
pub struct Attempts(Arc<Mutex<Vec<Attempt>>>);

/// One attempt that is over: its answer has begun, or it has failed.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The endpoint's URL.
    pub endpoint: Arc<str>,
    /// A connection was asked for.
    pub began: Instant,
    /// It was there.
    pub connected: Option<Instant>,
    /// The answer had begun, or there was none to come.
    pub over: Instant,
    /// The answer's code.
    pub code: Option<u16>,
    /// Why another attempt was made, or the client told of a failure.
    pub fault: Option<Fault>,
}

/// What was wrong with an attempt.
#[derive(Clone, Debug)]
pub struct Fault {
    /// In a word of a closed set, or the answer's code.
    pub kind: &'static str,
    /// In a sentence.
    pub text: String,
}

impl Attempts {
    /// Those since the last call.
    #[must_use]
    pub fn take(&self) -> Vec<Attempt> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Takes the times of one request's attempts.
#[derive(Debug, Default)]
pub(super) struct AttemptRecorder {
    attempts: Option<Attempts>,
    began: Option<Instant>,
    connected: Option<Instant>,
    over: Option<Instant>,
}

impl AttemptRecorder {
    pub(super) fn of(request: &mut Extensions) -> Self {
        AttemptRecorder {
            attempts: request.remove::<Attempts>(),
            ..AttemptRecorder::default()
        }
    }

    pub(super) fn begin(&mut self) {
        if self.attempts.is_some() {
            self.began = Some(clock::now());
            self.connected = None;
            self.over = None;
        }
    }

    pub(super) fn record_connected(&mut self) {
        self.connected = self.attempts.is_some().then(clock::now);
    }

    pub(super) fn record_headers(&mut self) {
        self.over = self.attempts.is_some().then(clock::now);
    }

    /// The attempt was answered; `repeats` where another is asked for all that.
    pub(super) fn record_response(&self, endpoint: &Arc<str>, code: StatusCode, will_retry: bool) {
        if let Some(attempts) = &self.attempts {
            let fault = will_retry.then(|| Fault {
                kind: "answer",
                text: format!("returned {code}; retried on another endpoint"),
            });
            self.push(attempts, endpoint, Some(code.as_u16()), fault);
        }
    }

    pub(super) fn record_failure(&self, endpoint: &Arc<str>, failure: &Failure) {
        if let Some(attempts) = &self.attempts {
            let fault = Fault {
                kind: failure.kind(),
                text: failure.to_string(),
            };
            self.push(attempts, endpoint, None, Some(fault));
        }
    }

    fn push(
        &self,
        attempts: &Attempts,
        endpoint: &Arc<str>,
        code: Option<u16>,
        fault: Option<Fault>,
    ) {
        let now = clock::now();
        let over = if fault.is_none() { self.over } else { None };
        attempts.0.lock().push(Attempt {
            endpoint: Arc::clone(endpoint),
            began: self.began.unwrap_or(now),
            connected: self.connected,
            over: over.unwrap_or(now),
            code,
            fault,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_are_recorded_only_on_request() {
        let endpoint: Arc<str> = "https://a:6443".into();
        let mut extensions = Extensions::new();
        let attempts = Attempts::default();
        extensions.insert(attempts.clone());
        let mut recorder = AttemptRecorder::of(&mut extensions);
        recorder.begin();
        recorder.record_failure(&endpoint, &Failure::NeverSent);
        recorder.begin();
        recorder.record_connected();
        recorder.record_response(&endpoint, StatusCode::SERVICE_UNAVAILABLE, true);
        recorder.begin();
        recorder.record_connected();
        recorder.record_headers();
        recorder.record_response(&endpoint, StatusCode::OK, false);
        let recorded = attempts.take();
        let kinds: Vec<_> = recorded
            .iter()
            .map(|it| it.fault.as_ref().map(|it| it.kind))
            .collect();
        assert_eq!(kinds, [Some("never sent"), Some("answer"), None]);
        let codes: Vec<_> = recorded.iter().map(|it| it.code).collect();
        assert_eq!(codes, [None, Some(503), Some(200)]);
        assert!(recorded[0].connected.is_none() && recorded[1].connected.is_some());
        assert!(attempts.take().is_empty());

        let mut disabled = AttemptRecorder::of(&mut Extensions::new());
        disabled.begin();
        disabled.record_connected();
        disabled.record_headers();
        disabled.record_failure(&endpoint, &Failure::NeverSent);
        assert!(
            disabled
                .began
                .or(disabled.connected)
                .or(disabled.over)
                .is_none()
        );
    }
}
