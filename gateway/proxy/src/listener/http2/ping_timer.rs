//! The timer of hyper's pings. It fires up to a little late, for many connections at once.

use std::pin::Pin;
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;
use sluice_core::runtime::clock;

pub(super) struct PingTimer {
    step: Duration,
}

impl PingTimer {
    pub(super) fn new(interval: Duration) -> Self {
        let step = clock::step_for(interval);
        PingTimer { step }
    }

    fn round_up(&self, deadline: Instant) -> Instant {
        clock::round_down(deadline + self.step, self.step)
    }
}

impl Timer for PingTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        TokioTimer::new().sleep_until(self.round_up(deadline))
    }

    fn reset(&self, sleep: &mut Pin<Box<dyn Sleep>>, deadline: Instant) {
        TokioTimer::new().reset(sleep, self.round_up(deadline));
    }

    fn now(&self) -> Instant {
        TokioTimer::new().now()
    }
}
