//! Records each upstream attempt of a request, for tracing.
//!
//! Recording is requested with the [`Attempts`] extension. Without it, no clock is read and nothing
//! is stored.

use std::sync::Arc;
use std::time::Instant;

use http::{Extensions, StatusCode};
use parking_lot::Mutex;
use sluice_core::runtime::clock;

use super::failure::Failure;

/// A request extension that collects the request's attempts. Clones share one list, which the
/// attempt limit bounds.
#[derive(Clone, Debug, Default)]
pub struct Attempts(Arc<Mutex<Vec<Attempt>>>);

/// A finished attempt: its response has started, or it has failed.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The endpoint's URL.
    pub endpoint: Arc<str>,
    /// When a connection was requested.
    pub began: Instant,
    /// When the connection was ready.
    pub connected: Option<Instant>,
    /// When the response started, or the attempt failed.
    pub over: Instant,
    /// The response's status code.
    pub code: Option<u16>,
    /// Why the request was retried, or the client got an error.
    pub fault: Option<Fault>,
}

/// The error of an attempt.
#[derive(Clone, Debug)]
pub struct Fault {
    /// A label from a fixed set.
    pub kind: &'static str,
    /// A description for people.
    pub text: String,
}

impl Attempts {
    /// Takes the attempts recorded since the last call.
    #[must_use]
    pub fn take(&self) -> Vec<Attempt> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Times the attempts of one request.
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

    /// `will_retry` is set if the response is discarded for another attempt.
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
            .map(|attempt| attempt.fault.as_ref().map(|fault| fault.kind))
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
