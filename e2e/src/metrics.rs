//! Reads samples from Prometheus' text format, as Sluice and kube-apiserver write it.

use std::iter::Sum;
use std::str::FromStr;

use crate::client::Client;

/// One response of `/metrics`.
///
/// A sample is selected by the start of its line, and by `needles` that the line must all contain,
/// such as `verb="GET"`.
#[derive(Debug)]
pub struct Metrics(String);

impl From<String> for Metrics {
    fn from(text: String) -> Self {
        Metrics(text)
    }
}

impl Metrics {
    /// Gets `/metrics`.
    ///
    /// # Panics
    /// When the request fails, so that a refusal is never read as a count of zero.
    pub async fn fetch(client: &Client) -> Metrics {
        let response = client.once("GET", "/metrics", "").await.expect("metrics");
        let text = String::from_utf8_lossy(&response.body).into_owned();
        assert_eq!(response.status, 200, "{text}");
        Metrics(text)
    }

    /// The lines of the selected samples.
    pub fn lines(&self, prefix: &str, needles: &[&str]) -> impl Iterator<Item = &str> {
        self.0.lines().filter(move |line| {
            line.starts_with(prefix) && needles.iter().all(|needle| line.contains(needle))
        })
    }

    /// The first selected sample.
    ///
    /// # Panics
    /// When there is none, or it is not a `T`.
    pub fn value<T: FromStr>(&self, prefix: &str, needles: &[&str]) -> T {
        let line = self.lines(prefix, needles).next();
        parse(line.unwrap_or_else(|| panic!("no series {prefix} {needles:?} in:\n{}", self.0)))
    }

    /// The sum of the selected samples, or zero.
    ///
    /// # Panics
    /// When one is not a `T`.
    pub fn sum<T: FromStr + Sum>(&self, prefix: &str, needles: &[&str]) -> T {
        self.lines(prefix, needles).map(parse::<T>).sum()
    }
}

fn parse<T: FromStr>(line: &str) -> T {
    let value = line.rsplit(' ').next().and_then(|value| value.parse().ok());
    value.unwrap_or_else(|| panic!("unexpected value in {line}"))
}
