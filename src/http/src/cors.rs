//! Cross-origin resource sharing with the origins in `http.cors_origins`.
//!
//! Such a page must send a token. A browser adds a client certificate by itself, so that proves nothing about the page.

use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};

use crate::error::ApiError;

/// How long a browser may keep the answer to a preflight, in seconds.
const MAX_AGE_S: u32 = 600;

/// A request to the API from a page of a permitted origin.
pub(crate) struct Permitted(HeaderValue);

impl Permitted {
    pub(crate) fn of<B>(request: &Request<B>, origins: &[String]) -> Option<Self> {
        let origin = request.headers().get(header::ORIGIN)?;
        let path = request.uri().path();
        let is_listed = |known: &String| known == "*" || known.as_bytes().eq_ignore_ascii_case(origin.as_bytes());
        let is_api = path.starts_with("/v1/") || path == "/openapi.json";
        (is_api && origins.iter().any(is_listed)).then(|| Self(origin.clone()))
    }

    /// The response to a cross-site request that must not reach its route: a preflight, or one without a token.
    pub(crate) fn intercept<B>(request: &Request<B>) -> Option<Response> {
        let headers = request.headers();
        if request.method() == Method::OPTIONS && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD) {
            let mut allowed = HeaderMap::new();
            let methods = HeaderValue::from_static("GET, HEAD, PUT, POST, DELETE");
            allowed.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
            allowed.insert(header::ACCESS_CONTROL_MAX_AGE, MAX_AGE_S.into());
            if let Some(names) = headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
                allowed.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
            }
            return Some((StatusCode::NO_CONTENT, allowed).into_response());
        }
        let lacks_token = request.uri().path().starts_with("/v1/") && !headers.contains_key(header::AUTHORIZATION);
        let message = "a page of another origin must send `Authorization: Bearer TOKEN`";
        lacks_token.then(|| ApiError::unauthenticated(message).into_response())
    }

    /// Lets the page read a response, with all its headers.
    pub(crate) fn share(self, headers: &mut HeaderMap) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, self.0);
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
        headers.append(header::VARY, HeaderValue::from_static("Origin"));
    }
}
