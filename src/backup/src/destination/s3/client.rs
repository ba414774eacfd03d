//! The S3 client: its configuration from the `AWS_*` variables, its time limits, and what its errors mean.

use std::time::Duration;

use generation_proto::text_file::without_byte_order_marks;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::{BackoffConfig, Certificate, ClientOptions, RetryConfig};

use super::transport::Connector;
use crate::Error;
use crate::destination::common::{Env, is_loopback, with_causes};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// For one request, which carries at most one part, one range or the manifest.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(2);
/// No retry starts later than this after the first attempt.
const RETRY_TIMEOUT: Duration = Duration::from_mins(3);
const FIRST_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// How much of a server's answer goes into a message.
const MAX_PROBLEM_CHARS: usize = 500;

/// The variables that are handed to `object_store`, which knows them in lower case.
const VARIABLES: [&str; 22] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_CHECKSUM_ALGORITHM",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_DEFAULT_REGION",
    "AWS_DISABLE_BULK_DELETE",
    "AWS_ENDPOINT_URL_STS",
    "AWS_METADATA_ENDPOINT",
    "AWS_REGION",
    "AWS_REQUEST_PAYER",
    "AWS_ROLE_ARN",
    "AWS_ROLE_SESSION_NAME",
    "AWS_S3_EXPRESS",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SERVER_SIDE_ENCRYPTION",
    "AWS_SESSION_TOKEN",
    "AWS_SKIP_SIGNATURE",
    "AWS_SSE_KMS_KEY_ID",
    "AWS_UNSIGNED_PAYLOAD",
    "AWS_VIRTUAL_HOSTED_STYLE_REQUEST",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
];

/// The first that is set counts.
const ENDPOINT_VARIABLES: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

/// Nothing is contacted.
pub(super) fn build(bucket: &str, env: Env<'_>) -> Result<AmazonS3, Error> {
    // The HTTP client takes the process's default provider. If there is one already, that is as good.
    generation_client::crypto_provider().install_default().ok();

    let has_key = env("AWS_ACCESS_KEY_ID").is_some();
    if has_key != env("AWS_SECRET_ACCESS_KEY").is_some() {
        return Err(Error::Usage(
            "set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".to_owned(),
        ));
    }
    if !has_key {
        check_role(env)?;
    }

    let mut builder = AmazonS3Builder::new().with_bucket_name(bucket).with_retry(RetryConfig {
        backoff: BackoffConfig {
            init_backoff: FIRST_BACKOFF,
            max_backoff: MAX_BACKOFF,
            base: 2.0,
        },
        max_retries: usize::MAX,
        retry_timeout: RETRY_TIMEOUT,
    });
    for name in VARIABLES {
        let Some(value) = env(name) else { continue };
        // These go into headers and host names, where the client would panic on them.
        let in_host_name = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if value.contains(char::is_control) || (name.ends_with("_REGION") && !value.chars().all(in_host_name)) {
            return Err(Error::Usage(format!(
                "{name} holds a line break or another character that it cannot have"
            )));
        }
        let key = name
            .to_ascii_lowercase()
            .parse()
            .expect("invariant: object_store knows the variable");
        builder = builder.with_config(key, value);
    }
    // A bucket with Object Lock refuses an upload without a checksum.
    let is_checksum_declined =
        env("AWS_REQUEST_CHECKSUM_CALCULATION").is_some_and(|value| value.eq_ignore_ascii_case("when_required"));
    if env("AWS_CHECKSUM_ALGORITHM").is_none() && !is_checksum_declined {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    match (env("AWS_SSE_KMS_KEY_ID"), env("AWS_SERVER_SIDE_ENCRYPTION")) {
        (Some(key), None) => builder = builder.with_sse_kms_encryption(key),
        (Some(_), Some(kind)) if !kind.starts_with("aws:kms") => {
            return Err(Error::Usage(
                "AWS_SSE_KMS_KEY_ID needs AWS_SERVER_SIDE_ENCRYPTION to be aws:kms, aws:kms:dsse or unset".to_owned(),
            ));
        }
        _ => {}
    }

    let mut options = ClientOptions::new()
        .with_connect_timeout(CONNECT_TIMEOUT)
        .with_timeout(REQUEST_TIMEOUT);
    if let Some(endpoint) = endpoint(env)? {
        let plain = endpoint.scheme() == "http";
        // Without TLS and without a service for credentials, a machine needs no root certificates.
        options = options
            .with_allow_http(plain)
            .with_no_system_certificates(plain && has_key);
        builder = builder.with_endpoint(endpoint.as_str().trim_end_matches('/'));
    }
    for certificate in extra_roots(env)? {
        options = options.with_root_certificate(certificate);
    }
    builder
        .with_http_connector(Connector)
        .with_client_options(options)
        .build()
        .map_err(|error| {
            Error::Usage(format!(
                "cannot set up S3: {}; check the AWS_* variables",
                with_causes(&error)
            ))
        })
}

/// Refuses a source of credentials that `object_store` would pass over in silence, to use the next one instead.
fn check_role(env: Env<'_>) -> Result<(), Error> {
    let has = |name| env(name).is_some();
    let problem = if has("AWS_PROFILE") {
        "AWS_PROFILE is not supported; set the variables that `aws configure export-credentials --format env` prints"
    } else if has("AWS_WEB_IDENTITY_TOKEN_FILE") != has("AWS_ROLE_ARN") {
        "set both AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN"
    } else if has("AWS_ROLE_ARN")
        || has("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
        || has("AWS_CONTAINER_CREDENTIALS_FULL_URI") == has("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
    {
        return Ok(());
    } else {
        "set both AWS_CONTAINER_CREDENTIALS_FULL_URI and AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE; a token in \
         AWS_CONTAINER_AUTHORIZATION_TOKEN must be written to that file"
    };
    Err(Error::Usage(problem.to_owned()))
}

/// The error of an attempt to `action` the object or prefix `url`.
pub(super) fn classify(action: &str, url: &str, error: &object_store::Error) -> Error {
    let text = with_causes(error);
    // Only these two elements of an answer are shown: the others can repeat the request, with its session token.
    let element = |name: &str| Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let code = element("Code");
    let problem = match code {
        Some(code) => format!("{code}: {}", element("Message").unwrap_or("the server refused")),
        None => text.split('<').next().unwrap_or_default().to_owned(),
    };
    let problem: String = problem
        .trim_end_matches([' ', '.', ':'])
        .chars()
        .take(MAX_PROBLEM_CHARS)
        .collect();
    let message = format!("cannot {action} {url}: {problem}");

    // Errors of listings and of deletions carry their status only in their text.
    let has_status = |status: &str| text.contains(&format!("status code: {status}"));
    if code == Some("NoSuchBucket") {
        Error::Usage(format!("{message}; create the bucket, or name another"))
    } else if matches!(code, Some("AuthorizationHeaderMalformed" | "PermanentRedirect"))
        || text.contains("Received redirect")
    {
        Error::Usage(format!("{message}; set AWS_REGION to the bucket's region"))
    } else if has_status("507") || code.is_some_and(|code| code.contains("Quota")) {
        Error::Refused(format!(
            "{message}; make room, for example with `generation backup prune`"
        ))
    } else if code == Some("InvalidObjectState") {
        Error::Refused(format!("{message}; the object is archived, so restore it in S3 first"))
    } else if has_status("401")
        || has_status("403")
        || matches!(code, Some("ExpiredToken" | "InvalidToken"))
        || text.contains("AccessDenied")
    {
        Error::Refused(format!(
            "{message}; check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and the bucket's policy"
        ))
    } else if text.contains("/latest/api/token") {
        Error::Refused(format!(
            "{message}; this machine has no instance role, so set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        ))
    } else {
        Error::Unavailable(format!("{message}; check the server, the network and AWS_ENDPOINT_URL"))
    }
}

fn endpoint(env: Env<'_>) -> Result<Option<reqwest::Url>, Error> {
    let Some((name, value)) = ENDPOINT_VARIABLES.iter().find_map(|name| Some((name, env(name)?))) else {
        return Ok(None);
    };
    let is_valid = |url: &reqwest::Url| matches!(url.scheme(), "http" | "https") && !value.contains(['@', '?', '#']);
    let Some(url) = reqwest::Url::parse(&value).ok().filter(is_valid) else {
        return Err(Error::Usage(format!(
            "{name} must be https://HOST[:PORT] or http://HOST[:PORT], without credentials"
        )));
    };
    let is_exposed = url.scheme() == "http" && !url.host_str().is_some_and(is_loopback);
    if is_exposed && !env("AWS_ALLOW_HTTP").is_some_and(|allowed| allowed.eq_ignore_ascii_case("true")) {
        return Err(Error::Usage(format!(
            "{name} names another host without TLS, so backups would be readable on the network; use https://, or accept that \
             with AWS_ALLOW_HTTP=true"
        )));
    }
    Ok(Some(url))
}

fn extra_roots(env: Env<'_>) -> Result<Vec<Certificate>, Error> {
    let Some(path) = env("AWS_CA_BUNDLE") else {
        return Ok(Vec::new());
    };
    let unusable = |problem: String| Error::Usage(format!("cannot use {path} as AWS_CA_BUNDLE: {problem}"));
    let pem = std::fs::read(&path).map_err(|error| unusable(error.to_string()))?;
    Certificate::from_pem_bundle(&without_byte_order_marks(&pem)).map_err(|error| unusable(with_causes(&error)))
}
