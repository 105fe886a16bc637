//! The SDK's batch processor, wrapped at both ends to count the spans that are lost: the SDK gives
//! no such number to its caller, and logs every failed batch.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use opentelemetry::Context;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Span, SpanData, SpanExporter, SpanProcessor,
};
use parking_lot::Mutex;
use sluice_core::runtime::clock;
use tokio::sync::Semaphore;

use super::environment;

/// The spans of about a thousand requests, some 8 MiB.
const QUEUE_MAX: u32 = 8_192;
const BATCH_EVERY_MS: u32 = 1_000;
const WARN_EVERY: Duration = Duration::from_secs(60);

pub(super) static DROPPED: AtomicU64 = AtomicU64::new(0);

pub(super) fn warn(error: impl Display) {
    static WARNED: Mutex<Option<Instant>> = Mutex::new(None);
    let mut warned = WARNED.lock();
    if warned.is_none_or(|last| clock::since(last) >= WARN_EVERY) {
        *warned = Some(clock::now());
        tracing::warn!(%error, "cannot send spans to tracing.endpoint (logged once a minute)");
    }
}

pub(super) fn start(exporter: impl SpanExporter + 'static) -> impl SpanProcessor {
    let size = environment::number("OTEL_BSP_MAX_QUEUE_SIZE").unwrap_or(QUEUE_MAX) as usize;
    let delay = environment::number("OTEL_BSP_SCHEDULE_DELAY").unwrap_or(BATCH_EVERY_MS);
    let config = BatchConfigBuilder::default()
        .with_max_queue_size(size)
        .with_scheduled_delay(Duration::from_millis(delay.into()));
    let slots = Arc::new(Semaphore::new(size));
    let exporter = Counted {
        inner: exporter,
        slots: Arc::clone(&slots),
    };
    let inner = BatchSpanProcessor::new(exporter, config.build());
    Counted { inner, slots }
}

/// One end of the queue.
#[derive(Debug)]
struct Counted<T> {
    inner: T,
    slots: Arc<Semaphore>,
}

impl SpanProcessor for Counted<BatchSpanProcessor> {
    fn on_start(&self, _span: &mut Span, _context: &Context) {}

    fn on_end(&self, span: SpanData) {
        if let Ok(slot) = self.slots.try_acquire() {
            slot.forget();
            self.inner.on_end(span);
        } else {
            DROPPED.fetch_add(1, Ordering::Relaxed);
            warn("the queue is full");
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.inner.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.inner.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}

impl<E: SpanExporter> SpanExporter for Counted<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        self.slots.add_permits(spans);
        if let Err(error) = self.inner.export(batch).await {
            DROPPED.fetch_add(spans as u64, Ordering::Relaxed);
            warn(error);
        }
        Ok(())
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}
