//! Refuses requests that another site makes through a visitor's browser: DNS rebinding and cross-site requests.

use http::uri::Authority;
use http::{Method, Request, StatusCode, header};

use crate::error::ApiError;

/// The code of the refusal of a request from another site.
pub(crate) const CROSS_SITE: &str = "cross_site";

/// Checks a request. `hosts` is `None` on a TLS listener, where the certificate binds the name.
pub(crate) fn check<B>(request: &Request<B>, hosts: Option<&[String]>) -> Result<(), ApiError> {
    let text = |name| request.headers().get(name).map(|value| value.to_str().unwrap_or("?"));
    let authority = request.uri().authority().map(Authority::as_str);
    let authority = authority.or_else(|| text(header::HOST));
    if let Some((hosts, authority)) = hosts.zip(authority)
        && !is_known(authority, hosts)
    {
        let message =
            "this plaintext listener does not serve that host name; use an IP address or add the name to `http.hosts`";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "unknown_host", message));
    }
    let is_same_site = match text(header::HeaderName::from_static("sec-fetch-site")) {
        Some("same-origin" | "none") => true,
        // A link may lead to the console's pages, but to no data.
        Some(_) => {
            let path = request.uri().path();
            request.method() == Method::GET
                && matches!(path, "/" | "/console" | "/console/")
                && text(header::HeaderName::from_static("sec-fetch-dest")) == Some("document")
        }
        // A proxy may have changed `Host`. The console's files hold no data, and another site cannot add a header without a preflight.
        None if request.uri().path().starts_with("/console/") || request.headers().contains_key("x-requested-with") => {
            true
        }
        None => text(header::ORIGIN).is_none_or(|origin| {
            let origin = origin.split_once("://").map(|(_, origin)| origin);
            origin.zip(authority).is_some_and(|(a, b)| a.eq_ignore_ascii_case(b))
        }),
    };
    if is_same_site {
        return Ok(());
    }
    let message =
        "cross-site requests are refused; serve the API under the page's origin, or list that in `http.cors_origins`";
    Err(ApiError::new(StatusCode::FORBIDDEN, CROSS_SITE, message))
}

fn is_known(authority: &str, hosts: &[String]) -> bool {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    bracketed.unwrap_or(host).parse::<std::net::IpAddr>().is_ok()
        || host.eq_ignore_ascii_case("localhost")
        || hosts.iter().any(|known| known.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(path: &str, headers: &[(&str, &str)]) -> &'static str {
        let request = headers.iter().fold(Request::get(path), |request, (name, value)| {
            request.header(*name, *value)
        });
        let hosts = ["cache.test".to_owned()];
        check(&request.body(()).unwrap(), Some(&hosts)).map_or_else(|error| error.code, |()| "ok")
    }

    #[test]
    fn only_addresses_and_listed_names_are_hosts() {
        for host in ["127.0.0.1:80", "[::1]:80", "[::1]", "LOCALHOST", "cache.test:7480"] {
            assert_eq!(verdict("/", &[("host", host)]), "ok", "{host}");
        }
        for host in [
            "other.test",
            "localhost.other.test",
            "127.0.0.1.test:80",
            "localhost:1@other.test",
            "",
        ] {
            assert_eq!(verdict("/", &[("host", host)]), "unknown_host", "{host}");
        }
    }

    #[test]
    fn the_console_works_behind_a_proxy_that_changes_the_host() {
        let [host, origin] = [("host", "cache.test"), ("origin", "http://cache.test:8080")];
        let script = ("x-requested-with", "console");
        assert_eq!(verdict("/console/main.js", &[host, origin]), "ok");
        assert_eq!(verdict("/v1/kv/a", &[host, origin]), "cross_site");
        assert_eq!(verdict("/v1/kv/a", &[host, origin, script]), "ok");
        assert_eq!(
            verdict("/v1/kv/a", &[host, script, ("sec-fetch-site", "cross-site")]),
            "cross_site"
        );
    }

    #[test]
    fn other_sites_may_only_link_to_the_console() {
        let host = ("host", "localhost:1");
        let link = [host, ("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "document")];
        assert_eq!(verdict("/console/", &link), "ok");
        assert_eq!(verdict("/v1/kv/a", &link), "cross_site");
        assert_eq!(
            verdict("/v1/kv/a", &[host, ("sec-fetch-site", "same-site")]),
            "cross_site"
        );
        assert_eq!(verdict("/v1/kv/a", &[host, ("origin", "http://localhost:1")]), "ok");
        for origin in ["http://localhost:2", "null"] {
            assert_eq!(verdict("/v1/kv/a", &[host, ("origin", origin)]), "cross_site");
        }
    }
}
