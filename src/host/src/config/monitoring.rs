//! `[monitoring]`: the slow-request log and tracing.

use std::time::Duration;

use generation_http::Collector;
use serde::Deserialize;

use super::{ConfigError, duration, wrong};

/// `[monitoring]`.
#[derive(Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Monitoring {
    /// Requests that take at least this long are logged.
    #[serde(deserialize_with = "duration")]
    pub slow_request: Duration,
    /// The URL of an OpenTelemetry collector; `None` = no tracing.
    pub otlp_endpoint: Option<String>,
    /// The share of the callers' sampled traces that is recorded.
    pub trace_ratio: f64,
}

impl Default for Monitoring {
    fn default() -> Self {
        Self {
            slow_request: generation_env::types::config::NodeLimits::default().slow_request,
            otlp_endpoint: None,
            trace_ratio: 1.0,
        }
    }
}

/// Leaves out the collector's URL, whose query may hold a secret.
impl std::fmt::Debug for Monitoring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Monitoring")
            .field("slow_request", &self.slow_request)
            .field("trace_ratio", &self.trace_ratio)
            .finish_non_exhaustive()
    }
}

impl Monitoring {
    /// The trace ratio, if tracing is on.
    pub fn tracing(&self) -> Option<f64> {
        self.otlp_endpoint.is_some().then_some(self.trace_ratio)
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if !(Duration::from_micros(1)..=Duration::from_hours(1)).contains(&self.slow_request) {
            return wrong("monitoring.slow_request", "must be \"1us\" to \"1h\"");
        }
        if let Some(Err(message)) = self.otlp_endpoint.as_deref().map(Collector::url) {
            return wrong("monitoring.otlp_endpoint", message);
        }
        if !(0.0..=1.0).contains(&self.trace_ratio) {
            return wrong("monitoring.trace_ratio", "must be 0 to 1");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::config::Config;

    fn verdict(line: &str) -> String {
        let config = Config::parse(Path::new("node.toml"), &format!("[monitoring]\n{line}"));
        let checked = config.and_then(|config| config.validate());
        checked.map_or_else(|error| error.to_string(), |()| "ok".to_owned())
    }

    #[test]
    fn mistakes_name_their_key() {
        assert_eq!(verdict("trace_ratio = 1\notlp_endpoint = \"http://[::1]:4318\""), "ok");
        for (line, key) in [
            ("slow_request = \"0s\"", "monitoring.slow_request"),
            ("otlp_endpoint = \"localhost:4318\"", "monitoring.otlp_endpoint"),
            ("trace_ratio = 10", "monitoring.trace_ratio"),
            ("trace_ratio = nan", "monitoring.trace_ratio"),
            ("slow_requests = \"1s\"", "did you mean `slow_request`"),
        ] {
            assert!(verdict(line).contains(key), "{}", verdict(line));
        }
    }
}
