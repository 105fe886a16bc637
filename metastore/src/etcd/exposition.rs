//! Collects the store's counters as Prometheus metric families, for the `prometheus` encoder.
//!
//! The values live in the store's own atomics and are copied on each scrape, so there is no
//! registry.

use prometheus::TextEncoder;
use prometheus::proto::{
    Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType,
};

use crate::stats::Timings;

/// A number that can be a sample.
pub(crate) trait Value {
    fn to_f64(self) -> f64;
}

impl Value for f64 {
    fn to_f64(self) -> f64 {
        self
    }
}

impl Value for u64 {
    #[expect(clippy::cast_precision_loss, reason = "Prometheus samples are floats")]
    fn to_f64(self) -> f64 {
        self as f64
    }
}

impl Value for i64 {
    #[expect(clippy::cast_precision_loss, reason = "Prometheus samples are floats")]
    fn to_f64(self) -> f64 {
        self as f64
    }
}

/// The metric families of one scrape.
#[derive(Default)]
pub(crate) struct Page(Vec<MetricFamily>);

impl Page {
    /// Adds a counter without labels.
    pub(crate) fn counter(&mut self, name: &str, value: impl Value) {
        self.family(name, MetricType::COUNTER);
        self.sample(&[], value);
    }

    /// Adds a gauge without labels.
    pub(crate) fn gauge(&mut self, name: &str, value: impl Value) {
        self.family(name, MetricType::GAUGE);
        self.sample(&[], value);
    }

    /// Starts a family of counters or gauges.
    pub(crate) fn family(&mut self, name: &str, kind: MetricType) {
        self.push(name, kind, Vec::new());
    }

    /// Adds a sample to the family that was started last.
    pub(crate) fn sample(&mut self, labels: &[(&str, &str)], value: impl Value) {
        let Some(family) = self.0.last_mut() else {
            return;
        };
        let pair = |(name, value): &(&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value((*value).to_owned());
            pair
        };
        let mut metric = Metric::from_label(labels.iter().map(pair).collect());
        let value = value.to_f64();
        if family.get_field_type() == MetricType::COUNTER {
            let mut counter = Counter::default();
            counter.set_value(value);
            metric.set_counter(counter);
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            metric.set_gauge(gauge);
        }
        family.mut_metric().push(metric);
    }

    /// Adds a histogram of durations in seconds.
    pub(crate) fn histogram(&mut self, name: &str, timings: &Timings) {
        let mut count = 0;
        let mut buckets = Vec::new();
        for (bound, in_bucket) in timings.buckets() {
            count += in_bucket;
            // The encoder adds the `+Inf` bucket.
            if let Some(bound) = bound {
                let mut bucket = Bucket::default();
                bucket.set_upper_bound(bound.as_secs_f64());
                bucket.set_cumulative_count(count);
                buckets.push(bucket);
            }
        }
        let mut histogram = Histogram::default();
        histogram.set_bucket(buckets);
        histogram.set_sample_count(count);
        histogram.set_sample_sum(timings.total().as_secs_f64());
        let mut metric = Metric::default();
        metric.set_histogram(histogram);
        self.push(name, MetricType::HISTOGRAM, vec![metric]);
    }

    /// The page in the text format.
    pub(crate) fn finish(mut self) -> String {
        self.0.retain(|family| !family.get_metric().is_empty());
        let encoded = TextEncoder::new().encode_to_string(&self.0);
        encoded.expect("every family has a name and a sample")
    }

    fn push(&mut self, name: &str, kind: MetricType, metrics: Vec<Metric>) {
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_field_type(kind);
        family.set_metric(metrics);
        self.0.push(family);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_page_reads_as_prometheus_reads() {
        let mut page = Page::default();
        page.counter("a_total", 3_u64);
        page.family("b", MetricType::GAUGE);
        page.sample(&[("x", "1\"\\\n"), ("y", "")], -5_i64);
        page.family("empty", MetricType::GAUGE);
        let mut timings = Timings::default();
        timings.add(Duration::from_micros(900));
        timings.add(Duration::from_millis(3));
        timings.add(Duration::from_secs(60));
        page.histogram("t_seconds", &timings);
        let page = page.finish();
        let expected = "# TYPE a_total counter\na_total 3\n# TYPE b gauge\n\
            b{x=\"1\\\"\\\\\\n\",y=\"\"} -5\n# TYPE t_seconds histogram\n\
            t_seconds_bucket{le=\"0.001\"} 1\nt_seconds_bucket{le=\"0.002\"} 1\n\
            t_seconds_bucket{le=\"0.004\"} 2\n";
        assert!(page.starts_with(expected), "{page}");
        let end = "t_seconds_bucket{le=\"8.192\"} 2\nt_seconds_bucket{le=\"+Inf\"} 3\n\
            t_seconds_sum 60.0039\nt_seconds_count 3\n";
        assert!(page.ends_with(end), "{page}");
    }
}
