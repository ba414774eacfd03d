//! The console's files, embedded in the binary, and the headers that confine them.

use std::hash::Hasher as _;

use axum::Router;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::{HeaderMap, StatusCode, header};
use siphasher::sip::SipHasher13;

use crate::state::AppState;

/// Scripts, styles and requests stay within the node's origin. Trusted Types without a policy make every HTML sink throw.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! embed {
    ($($name:literal,)+) => {
        &[$(($name, include_bytes!(concat!("../../console/", $name))),)+]
    };
}

/// By path below `/console/`.
const FILES: &[(&str, &[u8])] = embed![
    "api.js",
    "base.css",
    "bytes.js",
    "chart.js",
    "dom.js",
    "format.js",
    "grants.js",
    "icon.svg",
    "index.html",
    "main.js",
    "shell.js",
    "theme.js",
    "unsaved.js",
    "vendor/uPlot.LICENSE",
    "vendor/uPlot.iife.min.js",
    "vendor/uPlot.min.css",
    "views.css",
    "views/collection.js",
    "views/curve.js",
    "views/database.js",
    "views/databases.js",
    "views/diagnostics.js",
    "views/editor.js",
    "views/element.js",
    "views/entry.js",
    "views/events.js",
    "views/keys.js",
    "views/nodes.js",
    "views/overview.js",
    "views/prefix.js",
    "views/shards.js",
    "views/tree.js",
    "views/watch.js",
    "widgets.js",
];

pub(super) fn routes() -> Router<AppState> {
    FILES.iter().fold(Router::new(), |router, &(name, content)| {
        let mut hasher = SipHasher13::new();
        hasher.write(content);
        let hash = hasher.finish();
        let path = format!("/console/{}", name.trim_end_matches("index.html"));
        router.route(
            &path,
            get(move |request: HeaderMap| async move { respond(name, content, hash, &request) }),
        )
    })
}

/// Browsers revalidate every file, so that they never mix the files of two releases.
fn respond(name: &str, content: &'static [u8], hash: u64, request: &HeaderMap) -> Response {
    let etag = format!("\"{hash:016x}\"");
    let headers = [
        ("content-type", media_type(name)),
        ("etag", &etag),
        ("cache-control", "no-cache"),
        ("content-security-policy", POLICY),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        ("referrer-policy", "same-origin"),
    ];
    // A proxy that compresses the file weakens its tag.
    let known = request.get(header::IF_NONE_MATCH).and_then(|known| known.to_str().ok());
    if known.is_some_and(|known| known.contains(&etag)) {
        (StatusCode::NOT_MODIFIED, headers).into_response()
    } else {
        (headers, content).into_response()
    }
}

fn media_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    }
}
