//! A report as text for a terminal.

use indicatif::{BinaryBytes, HumanCount};
use sluice_admin_api::report::large_resource_text;
use sluice_core::mode::Mode;
use sluice_core::text::{printable, timestamp};
use sluice_observe::report::{Cost, Feature, LogOffload, Offload, Ranked, Report, Share};

use crate::output::number;

/// Names in one list. `-o json` has more.
const NAMES_SHOWN: usize = 5;

#[derive(Default)]
struct Page(String);

impl Page {
    fn heading(&mut self, text: &str) {
        self.0 += &format!("\n{}\n", printable(text));
    }

    fn line(&mut self, label: &str, value: &str) {
        self.0 += &format!("  {label:<25} {}\n", printable(value));
    }

    fn list(&mut self, label: &str, items: &[Ranked]) {
        for (n, it) in items.iter().take(NAMES_SHOWN).enumerate() {
            let bytes = (it.bytes > 0).then(|| format!(", {}", BinaryBytes(it.bytes)));
            let text = format!(
                "{} ({}{})",
                it.name,
                count(it.count),
                bytes.unwrap_or_default()
            );
            self.line(if n == 0 { label } else { "" }, &text);
        }
    }
}

fn count(value: u64) -> String {
    HumanCount(value).to_string()
}

/// Rounded down, so that 100% means all.
fn part_of(part: u64, total: u64, show: impl Fn(u64) -> String) -> String {
    let text = format!("{} of {}", show(part), show(total));
    match (u128::from(part) * 100).checked_div(total.into()) {
        Some(percent) => format!("{text} ({percent}%)"),
        None => text,
    }
}

/// Whether to show a feature's actual and its "would have" figure. Both appear if the mode has
/// changed in the period.
fn shown(is_observed: bool, actual: u64, would: u64) -> (bool, bool) {
    (actual > 0 || !is_observed, would > 0 || is_observed)
}

fn title(report: &Report, replicas: Option<&str>) -> Page {
    let [from, to] = [report.from, report.to].map(timestamp);
    let replicas = replicas.map(|it| format!(", on {it} replicas"));
    Page(format!(
        "From {from} to {to}{}\n",
        replicas.as_deref().unwrap_or("")
    ))
}

fn seconds(report: &Report) -> u64 {
    report.to.saturating_sub(report.from).max(1)
}

fn cache(page: &mut Page, report: &Report) {
    let is_observed = report.has(Feature::Cache, Mode::Observe);
    page.heading("Taken off the apiservers");
    shares(page, &report.offload, seconds(report), is_observed);
    let compared = report.comparisons;
    if is_observed || compared.total > 0 {
        let [total, differences] = [compared.total, compared.differences].map(count);
        page.line("Comparisons", &total);
        page.line("Differences", &differences);
    }
}

/// The lines of a report about these features. `replicas` says how many it covers.
pub fn excerpt(report: &Report, replicas: Option<&str>, features: &[Feature]) -> String {
    let mut page = title(report, replicas);
    if features.contains(&Feature::Cache) {
        cache(&mut page, report);
    }
    if features.iter().any(|feature| *feature != Feature::Cache) {
        protection(&mut page, report, |feature| features.contains(&feature));
    }
    page.0
}

pub(super) fn report(report: &Report, replicas: Option<&str>) -> String {
    let mut page = title(report, replicas);
    cache(&mut page, report);
    rankings(&mut page, &report.offload);
    protection(&mut page, report, |_| true);
    let stored = &report.stored;
    page.heading("Stored in etcd");
    for (n, it) in stored.largest.iter().enumerate() {
        let text = format!("{}: {}", it.cluster, large_resource_text(it));
        page.line(if n == 0 { "Largest now" } else { "" }, &text);
    }
    page.line("All writes", &BinaryBytes(stored.bytes).to_string());
    page.list("By client", &stored.clients);
    page.list("By resource", &stored.resources);
    page.list("Most written objects", &stored.objects);
    cost(&mut page, &report.cost, seconds(report), replicas.is_some());
    if let Some(next) = &report.next {
        page.heading(&format!("Next: {}", next.advice));
        if let Some(word) = enforce_word(next.feature) {
            page.line("With a site", &format!("sluice enforce {word}"));
        }
    }
    page.0
}

/// The argument of `sluice enforce` that turns a feature on.
fn enforce_word(feature: Feature) -> Option<&'static str> {
    match feature {
        Feature::Overload => Some("overload"),
        Feature::Cache => Some("cache"),
        Feature::Guards => Some("guards"),
        Feature::Bin => Some("bin"),
        Feature::RateRules => None,
    }
}

/// What a cache would serve, for a log that covers so many seconds.
pub(crate) fn log(log: &LogOffload, seconds: u64) -> String {
    let mut page = Page::default();
    page.heading("Taken off the apiservers, if every resource were cached");
    shares(&mut page, &log.offload, seconds.max(1), true);
    if log.consistent_lists > 0 {
        let lists = part_of(log.consistent_lists, log.offload.reads.total, count);
        let text = format!("{lists} are consistent lists, served when large or concurrent");
        page.line("Might have served", &text);
    }
    rankings(&mut page, &log.offload);
    page.0
}

fn shares(page: &mut Page, offload: &Offload, seconds: u64, is_observed: bool) {
    let bytes = |it| BinaryBytes(it).to_string();
    let average = |it| number(it as f64 / seconds as f64);
    let mut lines = |label, part: fn(&Share) -> u64| {
        let text =
            |share: &Share, show: &dyn Fn(u64) -> String| part_of(part(share), share.total, show);
        page.line(label, &format!("reads: {}", text(&offload.reads, &count)));
        // The log of a kube-apiserver has no sizes.
        if offload.bytes.total > 0 {
            page.line("", &format!("bytes: {}", text(&offload.bytes, &bytes)));
        }
        let mean = text(&offload.watch_seconds, &average);
        let last = text(&offload.open_watches, &count);
        page.line(
            "",
            &format!("open watches: {mean} on average, {last} at the end"),
        );
    };
    let (actual, would) = shown(is_observed, offload.reads.served, offload.reads.would_serve);
    if actual {
        lines("Served", |it| it.served);
    }
    if would {
        lines("Would have served", |it| it.would_serve);
    }
}

fn rankings(page: &mut Page, offload: &Offload) {
    page.list("Other reads, by reason", &offload.forwarded);
    page.list("Resources that would gain", &offload.resources);
    page.list("Clients that would gain", &offload.clients);
}

fn protection(page: &mut Page, report: &Report, is_wanted: impl Fn(Feature) -> bool) {
    let counts = &report.protection;
    page.heading("Stopped or saved");
    for (feature, label, actual, would) in [
        (
            Feature::Overload,
            "Queued",
            counts.queued,
            counts.would_queue,
        ),
        (Feature::Overload, "Shed", counts.shed, counts.would_shed),
        (
            Feature::RateRules,
            "Limited",
            counts.limited,
            counts.would_limit,
        ),
        (Feature::Guards, "Denied", counts.denied, counts.would_deny),
    ] {
        if !is_wanted(feature) {
            continue;
        }
        let (shows_actual, shows_would) = shown(report.has(feature, Mode::Observe), actual, would);
        let unit = if feature == Feature::Guards {
            "by guards"
        } else {
            "requests"
        };
        if shows_actual {
            page.line(label, &format!("{} {unit}", count(actual)));
        }
        if shows_would {
            let label = format!("Would have {}", label.to_lowercase());
            page.line(&label, &format!("{} {unit}", count(would)));
        }
    }
    if is_wanted(Feature::Overload) {
        page.list("Clients stopped", &counts.clients);
        page.list("Would have stopped", &counts.would_stop_clients);
    }
    if !is_wanted(Feature::Bin) {
        return;
    }
    let bin = if report.has(Feature::Bin, Mode::Enforce) {
        format!(
            "batches: {}, objects: {}",
            count(counts.bin_batches),
            count(counts.bin_objects)
        )
    } else {
        "off".to_owned()
    };
    page.line("Recycle bin", &bin);
}

fn cost(page: &mut Page, cost: &Cost, seconds: u64, is_merged: bool) {
    let highest = if is_merged {
        ", the highest of any replica"
    } else {
        ""
    };
    let rate = |total: f64| number(total / seconds as f64);
    page.heading("Cost");
    let cpu = cost.cpu_seconds;
    page.line(
        "CPU",
        &format!("{} s, {} cores on average", number(cpu), rate(cpu)),
    );
    let memory = BinaryBytes(cost.peak_memory_bytes);
    page.line("Peak memory", &format!("{memory}{highest}"));
    let own = cost.own_requests;
    page.line(
        "Own requests",
        &format!("{}, {} per second", count(own), rate(own as f64)),
    );
    if let Some(latency) = cost.added_latency_seconds {
        let [p50, p99] = latency.map(|it| number(it * 1000.0));
        page.line(
            "Added latency",
            &format!("{p50} ms at p50, {p99} ms at p99{highest}"),
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn text(mode: &str, served: u64) -> String {
        let feature = |name| json!({"cluster": "a", "feature": name, "mode": mode});
        let value = json!({
            "features": (["cache", "overload", "guards", "rateRules"].map(feature)),
            "offload": {
                "reads": {"total": 31, "served": served},
                "clients": [{"name": "a\u{1b}[2J\nNext: b", "count": 1}],
            },
        });
        let text = report(&serde_json::from_value(value).unwrap(), None);
        assert!(text.contains("a?[2J?Next: b (1)"), "{text}");
        Vec::from_iter(text.split_whitespace()).join(" ")
    }

    #[test]
    fn lines_read_would_have_in_observe_mode_only() {
        let enforced = text("enforce", 1);
        assert!(
            enforced.contains("Served reads: 1 of 31 (3%)"),
            "{enforced}"
        );
        assert!(!enforced.contains("Would have"), "{enforced}");
        let observed = text("observe", 0);
        for verb in ["Served", "Queued", "Shed", "Limited", "Denied"] {
            let would = format!("Would have {}", verb.to_lowercase());
            assert!(
                observed.contains(&would) && !observed.contains(verb),
                "{observed}"
            );
        }
        assert!(
            observed.contains("Comparisons 0 Differences 0"),
            "{observed}"
        );
        assert!(text("observe", 1).contains("Served reads: 1 of 31"));
    }
}
