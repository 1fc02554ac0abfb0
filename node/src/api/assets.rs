//! The dashboard's static files, embedded in the binary and served without a token.
//!
//! They are served as written, without a framework or bundler, which would need Node.js for every
//! build or generated code in the repository. There are no HTML templates either, in which one
//! missing escape would execute a task's output.

use axum::http::header;
use axum::response::{IntoResponse, Response};

/// Embeds files from `node/src/ui` in the binary, as pairs of file name and content.
macro_rules! embed_files {
    ($($name:literal),+ $(,)?) => { &[$(($name, include_bytes!(concat!("../ui/", $name)) as &[u8])),+] };
}

const DASHBOARD_FILES: &[(&str, &[u8])] = embed_files![
    "index.html",
    "api.js",
    "docs.html",
    "docs.js",
    "dom.js",
    "explanation.js",
    "files.js",
    "icon.svg",
    "item-labels.js",
    "job-form.js",
    "job.js",
    "jobs.js",
    "live.js",
    "machines.js",
    "main.js",
    "nodes.js",
    "overview.js",
    "parts.js",
    "ring.js",
    "stages.js",
    "storage.js",
    "style.css",
    "submit.js",
    "swarm.js",
    "task.js",
    "timeline.js",
];

/// Returns the response for the dashboard file at `path`, if there is one.
pub(super) fn serve_asset(path: &str) -> Option<Response> {
    let name = match path.strip_prefix('/')? {
        "" => "index.html",
        "docs" => "docs.html",
        name => name,
    };
    let (name, bytes) = DASHBOARD_FILES.iter().find(|(known, _)| *known == name)?;
    // Force revalidation, so that the dashboard always matches the node's version.
    let headers = [
        (header::CONTENT_TYPE, media_type(name)),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    Some((headers, *bytes).into_response())
}

fn media_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("json" | "webmanifest") => "application/json",
        Some("png") => "image/png",
        _ => "application/octet-stream",
    }
}
