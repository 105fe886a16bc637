//! `/ui/`: the dashboard's files, which are compiled into the binary from `gateway/ui`.

use axum::extract::Request;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};

use super::answer::no_such_path;

/// The page loads only its own files, and no string can become markup or code. The hash is that
/// of the import map in `index.html`.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; \
    script-src 'self' 'sha256-5wQ7tU6d2zPQZpVknqCtWlf5TMJTmcgumDZNO4BZiKk='; \
    style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_bytes!(concat!("../../ui/", $name)))),*]
    };
}

const FILES: &[(&str, &[u8])] = files![
    "api.js",
    "app.js",
    "batch-dialog.js",
    "breaker-controls.js",
    "chart.js",
    "components.js",
    "dialog.js",
    "filter-form.js",
    "focus.js",
    "format.js",
    "guard-controls.js",
    "guard-denials.js",
    "html.js",
    "icon.svg",
    "index.html",
    "period.js",
    "request-table.js",
    "restore-command.js",
    "role.js",
    "rule-matches.js",
    "style.css",
    "table.js",
    "tap-log.js",
    "tap-search.js",
    "vendor/LICENSES.txt",
    "vendor/hooks.js",
    "vendor/htm.js",
    "vendor/js-yaml.js",
    "vendor/preact.js",
    "vendor/uplot.css",
    "vendor/uplot.js",
    "views/bin.js",
    "views/breakers.js",
    "views/cache.js",
    "views/client.js",
    "views/clients.js",
    "views/health.js",
    "views/memory.js",
    "views/metastore.js",
    "views/overview.js",
    "views/report.js",
    "views/rules.js",
    "views/search.js",
    "views/storage.js",
    "views/tap.js",
];

/// Responds with the file that the path names below `/ui/`.
pub async fn file(request: Request) -> Response {
    let name = request.uri().path().strip_prefix("/ui/");
    let name = name.filter(|it| !it.is_empty()).unwrap_or("index.html");
    let Some(&(name, bytes)) = FILES.iter().find(|(it, _)| *it == name) else {
        return no_such_path(request).await;
    };
    let media_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // After an upgrade, the page must match the API.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, bytes).into_response()
}
