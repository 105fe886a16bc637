//! OpenTelemetry's standard environment variables, where the SDK does not apply them by itself.

use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};

/// The specification treats an empty variable as unset.
fn text(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

pub(super) fn number(name: &str) -> Option<u32> {
    let number = text(name)?.parse().ok().filter(|number| *number > 0);
    if number.is_none() {
        tracing::warn!("{name} is ignored; set it to a positive integer");
    }
    number
}

pub(super) fn is_disabled() -> bool {
    let is = |name, word| text(name).is_some_and(|value| value.eq_ignore_ascii_case(word));
    is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_EXPORTER", "none")
}

/// What all spans say about this process. A later source wins.
pub(super) fn resource() -> Resource {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
    Resource::builder_empty()
        .with_service_name("sluice")
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attributes(host.map(|name| KeyValue::new("host.name", name.trim().to_owned())))
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_detector(Box::new(EnvResourceDetector::new()))
        // The SDK's detector for this variable would replace our default with its own.
        .with_attributes(text("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name)))
        .build()
}
