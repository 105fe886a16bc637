//! Formats an error with its causes, which the messages of hyper and tonic omit.

/// Joins the error and its sources on one line, outermost first, skipping repeats.
pub fn causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let more = inner.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = inner.source();
    }
    text
}
