//! URLs of targets. No error repeats any part of one, since a mistake can move its password anywhere.

use percent_encoding::percent_decode_str;
use reqwest::Url;

/// The protocol of a URL, with the meaning of its path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Service {
    /// RESP, with the database if the URL names one.
    Redis(Option<u8>),
    /// Generation's HTTP API, with the path in front of `/v1`.
    Http(String),
}

/// The parts of a target's URL.
pub struct TargetUrl {
    /// The protocol.
    pub service: Service,
    /// Whether the scheme asks for TLS.
    pub tls: bool,
    /// `host:port`.
    pub addr: String,
    /// The host, unless it is an IP address.
    pub domain: Option<String>,
    /// The user.
    pub user: Option<String>,
    /// The password or token.
    pub password: Option<String>,
}

impl std::str::FromStr for TargetUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const HINT: &str = "percent-encode a password that has / ? or #, or use --password-file";
        let url = Url::parse(text).map_err(|error| format!("{error}; {HINT}"))?;
        let path = url.path().trim_end_matches('/');
        if url.query().is_some() || url.fragment().is_some() || path.contains('@') {
            return Err(format!(
                "the URL may have no query, no fragment and no @ in its path; {HINT}"
            ));
        }
        let service = match url.scheme() {
            "redis" | "rediss" => {
                let database = path.strip_prefix('/').map(str::parse).transpose();
                Service::Redis(database.map_err(|_| "the URL's path must be a database from 0 to 255")?)
            }
            "http" | "https" => Service::Http(path.strip_suffix("/v1").unwrap_or(path).to_owned()),
            _ => return Err("the URL must start with redis://, rediss://, http:// or https://".to_owned()),
        };
        let host = url.host_str().ok_or("the URL has no host")?;
        let decode = |part| match percent_decode_str(part).decode_utf8() {
            Ok(part) => Ok((!part.is_empty()).then(|| part.into_owned())),
            Err(_) => Err("the URL's credentials are not UTF-8"),
        };
        let is_ip = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok();
        Ok(Self {
            service,
            tls: matches!(url.scheme(), "rediss" | "https"),
            addr: format!("{host}:{}", url.port_or_known_default().unwrap_or(6379)),
            domain: (!is_ip).then(|| host.to_owned()),
            user: decode(url.username())?,
            password: decode(url.password().unwrap_or_default())?,
        })
    }
}

/// Replaces the credentials of a URL in a command-line argument.
pub fn redact(argument: &str) -> String {
    let parts = argument
        .split_once("://")
        .and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?.1)));
    parts.map_or_else(
        || argument.to_owned(),
        |(scheme, host)| format!("{scheme}://***@{host}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_its_parts_and_default_port() {
        let url: TargetUrl = "rediss://app:p%2Fw@cache.example/3".parse().unwrap();
        assert_eq!(
            (url.service, url.tls, &*url.addr),
            (Service::Redis(Some(3)), true, "cache.example:6379")
        );
        assert_eq!(
            [url.user, url.password, url.domain].map(Option::unwrap),
            ["app", "p/w", "cache.example"]
        );
        let url: TargetUrl = "https://[::1]/store/v1/".parse().unwrap();
        assert_eq!(
            (url.service, &*url.addr, url.domain),
            (Service::Http("/store".to_owned()), "[::1]:443", None)
        );
    }

    #[test]
    fn secrets_are_in_no_error_and_no_recorded_argument() {
        for text in [
            "redis://:a/hunter2@h",
            "http://a:1/hunter2@h",
            "redis://h?password=hunter2",
            "redis://h/hunter2",
            "ftp://hunter2@h",
        ] {
            assert!(!text.parse::<TargetUrl>().err().unwrap().contains("hunter2"), "{text}");
        }
        assert_eq!(redact("--target=redis://a:b@c@h/1"), "--target=redis://***@h/1");
    }
}
