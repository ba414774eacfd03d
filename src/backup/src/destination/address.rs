//! Tells the kinds of address apart. An address may hold a password, so no error repeats it.

use crate::Error;

const FORMS: &str = "a destination is a directory, postgres://USER@HOST/DATABASE or s3://BUCKET/PREFIX";

/// Words that mark a libpq connection string such as `host=db password=secret`.
const LIBPQ_KEYWORDS: [&str; 8] = [
    "dbname", "host", "hostaddr", "password", "port", "service", "sslmode", "user",
];

/// An address, without its scheme.
pub(super) enum Address<'a> {
    Directory(&'a str),
    Postgres(&'a str),
    S3(&'a str),
}

impl<'a> Address<'a> {
    /// Whatever looks like a mistyped URL is refused: as a directory, it would put a password into a path and into messages.
    pub(super) fn parse(address: &'a str) -> Result<Self, Error> {
        let refuse = |problem: &str| Err(Error::Usage(format!("{problem}; {FORMS}")));
        if address.trim().is_empty() {
            return refuse("the destination is empty");
        }
        if let Some((scheme, rest)) = address.split_once("://") {
            return match scheme.to_ascii_lowercase().as_str() {
                "postgres" | "postgresql" => Ok(Self::Postgres(rest)),
                "s3" => Ok(Self::S3(rest)),
                _ if scheme.bytes().all(|byte| byte.is_ascii_alphanumeric()) => {
                    refuse(&format!("{scheme}:// is not supported"))
                }
                _ => refuse("the destination's scheme is not supported"),
            };
        }
        if address.starts_with(['/', '.']) {
            return Ok(Self::Directory(address));
        }
        let mut keywords = address
            .rsplit('=')
            .skip(1)
            .filter_map(|text| text.split_whitespace().next_back());
        if keywords.any(|word| LIBPQ_KEYWORDS.contains(&word)) {
            return refuse("the destination looks like a libpq keyword string, and must be written as a URL");
        }
        let has_scheme = address.split_once(':').is_some_and(|(scheme, rest)| {
            matches!(scheme.to_ascii_lowercase().as_str(), "postgres" | "postgresql" | "s3") || rest.contains('@')
        });
        if has_scheme {
            return refuse("the destination looks like a URL without \"://\" (put ./ before a directory of that name)");
        }
        Ok(Self::Directory(address))
    }
}
