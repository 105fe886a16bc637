//! Formats an error with its sources, which the messages of tonic and tokio-postgres leave out.

use std::error::Error;

/// The error and its sources on one line, outermost first and without repetitions.
pub fn causes(error: &dyn Error) -> String {
    let sources = std::iter::successors(error.source(), |&source| source.source());
    sources.fold(error.to_string(), |text, source| {
        let more = source.to_string();
        if text.contains(&more) {
            text
        } else {
            format!("{text}: {more}")
        }
    })
}
