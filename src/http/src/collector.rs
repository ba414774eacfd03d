//! The HTTP client of an OpenTelemetry collector.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, header};
use reqwest::Url;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Where spans are sent.
#[derive(Clone)]
pub struct Collector {
    url: Url,
    client: reqwest::Client,
}

/// Leaves out the URL, whose query may hold a secret.
impl std::fmt::Debug for Collector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Collector").finish_non_exhaustive()
    }
}

impl Collector {
    /// Checks the URL of a collector. One without a path gets `/v1/traces`.
    pub fn url(text: &str) -> Result<Url, &'static str> {
        let url = Url::parse(text)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url.ok_or("must be an http or https URL, such as \"http://localhost:4318\"")?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err("must not hold credentials; put them in the variable OTEL_EXPORTER_OTLP_HEADERS");
        }
        if url.path() == "/" {
            url.set_path("/v1/traces");
        }
        Ok(url)
    }

    /// `headers` is the value of `OTEL_EXPORTER_OTLP_HEADERS`. Nothing is contacted, and an error never quotes a header.
    pub fn new(url: &str, headers: &str) -> Result<Self, String> {
        let url = Self::url(url)?;
        let headers = parse_headers(headers).ok_or("OTEL_EXPORTER_OTLP_HEADERS must be NAME=VALUE,NAME=VALUE")?;
        // The HTTP client takes the process's default provider. If there is one already, that is as good.
        generation_client::crypto_provider().install_default().ok();
        let mut client = reqwest::Client::builder()
            .default_headers(headers)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .timeout(TIMEOUT);
        if url.scheme() == "http" {
            // Then the machine needs no root certificates.
            client = client.tls_certs_only([]);
        }
        let client = client.build().map_err(describe)?;
        Ok(Self { url, client })
    }

    /// The error says whether OTLP allows a retry, and what happened.
    pub(crate) async fn send(&self, body: Vec<u8>) -> Result<(), (bool, String)> {
        let request = self.client.post(self.url.clone());
        let request = request
            .header(header::CONTENT_TYPE, "application/x-protobuf")
            .body(body);
        let status = request.send().await.map_err(|error| (true, describe(error)))?.status();
        if status.is_success() {
            return Ok(());
        }
        Err((
            matches!(status.as_u16(), 429 | 502..=504),
            format!("it answered {status}"),
        ))
    }
}

fn parse_headers(text: &str) -> Option<HeaderMap> {
    let pairs = text.split(',').filter(|pair| !pair.trim().is_empty());
    let headers = pairs.map(|pair| {
        let (name, value) = pair.split_once('=')?;
        let value: Vec<u8> = percent_encoding::percent_decode_str(value.trim()).collect();
        let mut value = HeaderValue::from_bytes(&value).ok()?;
        value.set_sensitive(true);
        Some((HeaderName::from_bytes(name.trim().as_bytes()).ok()?, value))
    });
    headers.collect()
}

/// An error with its causes, and without the URL, whose query may hold a secret.
fn describe(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_gets_the_standard_path_unless_it_has_one() {
        let url = |text| Collector::url(text).map(String::from);
        assert_eq!(url("http://localhost:4318").unwrap(), "http://localhost:4318/v1/traces");
        assert_eq!(
            url("https://localhost/otlp/traces").unwrap(),
            "https://localhost/otlp/traces"
        );
        for bad in ["localhost:4318", "grpc://localhost", "http://user:secret@localhost", ""] {
            assert!(url(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn headers_are_decoded_and_never_shown() {
        let headers = parse_headers("authorization=Basic%20c2VjcmV0==, x-team = a").unwrap();
        assert_eq!(headers["authorization"], "Basic c2VjcmV0==");
        assert!(headers["x-team"] == "a" && !format!("{headers:?}").contains("c2Vj"));
        assert!(parse_headers("secret").is_none() && parse_headers("a=b%0Ac").is_none());
    }
}
